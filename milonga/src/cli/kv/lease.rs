//! `milonga kv lease`: leases, whose keys are removed when they expire.

use std::time::Duration;

use clap::Subcommand;
use milonga_client::Position;
use milonga_host::clock::millis;
use milonga_objects::map::{LeaseError, LeaseState};
use milonga_objects::{Map, Objects};
use serde::Serialize;

use super::failures::{ended_lease, find_map};
use crate::cli::arguments::parse_position;
use crate::cli::context::CommandContext;
use crate::cli::encoding::{ByteEncoding, encode};
use crate::cli::object::open_user_object;
use crate::failure::{FailureKind, Outcome};
use crate::output::{counted, printed};

#[derive(Debug, Subcommand)]
pub(super) enum LeaseCommand {
    /// Grants a lease and prints its id, which `kv put --lease` takes.
    #[command(after_help = "Example:
  milonga kv lease grant --ttl 10s")]
    Grant {
        /// Time after which the lease expires unless it is renewed, 1s or more.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        ttl: Duration,
    },
    /// Renews a lease until Ctrl-C. Exits 4 once the lease is lost.
    #[command(after_help = "Example:
  milonga kv lease keep 4711 &")]
    Keep {
        /// Id of the lease, which `grant` has printed.
        #[arg(value_parser = parse_position)]
        lease: u64,
    },
    /// Removes a lease and all its keys at once.
    #[command(after_help = "Example:
  milonga kv lease revoke 4711")]
    Revoke {
        /// Id of the lease, which `grant` has printed.
        #[arg(value_parser = parse_position)]
        lease: u64,
    },
    /// Prints a lease and its keys. Exits 5 if it has ended.
    #[command(after_help = "Example:
  milonga kv lease show 4711")]
    Show {
        /// Id of the lease, which `grant` has printed.
        #[arg(value_parser = parse_position)]
        lease: u64,
    },
    /// Lists the live leases, oldest first.
    #[command(after_help = "Example:
  milonga kv lease list --map workers")]
    List,
}

#[derive(Serialize)]
struct LeasedKey {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<ByteEncoding>,
}

impl LeaseCommand {
    pub(super) async fn run(
        self,
        context: &CommandContext,
        objects: &Objects,
        name: &str,
    ) -> Outcome {
        match self {
            Self::Grant { ttl } => {
                let map: Map = open_user_object(objects, name).await?;
                let lease = map.grant(ttl).await?;
                let granted = printed! { lease: lease.id(), ttl_ms: millis(ttl) };
                context.output.one(&granted, || lease.id().to_string())
            }
            Self::Keep { lease } => {
                let map = find_map(objects, name).await?;
                keep_lease(context, &map, Position(lease)).await
            }
            Self::Revoke { lease } => {
                let map = find_map(objects, name).await?;
                match map.revoke(Position(lease)).await {
                    Ok(keys) => {
                        let text = || format!("{keys} removed", keys = counted(keys, "key"));
                        context.output.one(&printed! { lease, keys }, text)
                    }
                    Err(LeaseError::Ended(lease)) => Err(ended_lease(FailureKind::NotFound, lease)),
                    Err(error) => Err(error.into()),
                }
            }
            Self::Show { lease } => {
                let lease = Position(lease);
                let map = find_map(objects, name).await?;
                match map.lease(lease).await? {
                    Some(found) => print_lease(context, lease, &found),
                    None => Err(ended_lease(FailureKind::NotFound, lease)),
                }
            }
            Self::List => {
                let map = find_map(objects, name).await?;
                for (lease, found) in map.leases().await? {
                    print_lease(context, lease, &found)?;
                }
                Ok(())
            }
        }
    }
}

async fn keep_lease(context: &CommandContext, map: &Map, lease: Position) -> Outcome {
    let shutdown = crate::serve::catch_signals()?;
    let kept = map.keep(lease).await?;
    let kept_lease = printed! { lease, ttl_ms: millis(kept.ttl()) };
    context.output.one(&kept_lease, || {
        format!("lease {lease} is renewed until Ctrl-C")
    })?;
    tokio::select! {
        biased;
        _ = shutdown.requested(&map.log().host().tasks) => Ok(()),
        () = kept.lost() => Err(ended_lease(FailureKind::Conflict, lease)),
    }
}

fn print_lease(context: &CommandContext, lease: Position, found: &LeaseState) -> Outcome {
    let keys = found.keys.iter().map(|key| {
        let (key, key_encoding) = encode(key);
        LeasedKey { key, key_encoding }
    });
    let shown = printed! {
        lease,
        ttl_ms: millis(found.ttl()),
        renewed: found.renewed,
        keys: keys.collect::<Vec<_>>(),
    };
    context.output.one(&shown, || {
        let ttl = humantime::format_duration(found.ttl());
        let keys: Vec<&str> = shown.keys.iter().map(|key| key.key.as_str()).collect();
        format!("{lease}\t{ttl}\t{}", keys.join(" "))
    })
}
