//! `milonga kv lease`: leases, whose keys are removed when they expire.

use std::time::Duration;

use clap::ValueEnum;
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
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::printed;

#[derive(Debug, clap::Args)]
pub(super) struct LeaseCommand {
    action: LeaseAction,
    /// Id of the lease, which `grant` prints.
    #[arg(required_if_eq_any([("action", "keep"), ("action", "revoke"), ("action", "show")]))]
    #[arg(value_parser = parse_position)]
    lease: Option<u64>,
    /// Time to live of a new lease without renewal, 1s or more.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    #[arg(required_if_eq("action", "grant"))]
    ttl: Option<Duration>,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
enum LeaseAction {
    /// Grants a lease and prints its id, a position.
    Grant,
    /// Renews a lease until Ctrl-C. Exits 4 once the lease is lost.
    Keep,
    /// Removes a lease and all its keys at once.
    Revoke,
    /// Prints a lease and its keys. Exits 5 if it has ended.
    Show,
    /// Lists the live leases, oldest first.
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
        let is_right = match self.action {
            LeaseAction::Grant => self.lease.is_none(),
            LeaseAction::Keep | LeaseAction::Revoke | LeaseAction::Show => self.ttl.is_none(),
            LeaseAction::List => self.lease.is_none() && self.ttl.is_none(),
        };
        if !is_right {
            return Err(Failure::usage(
                "expected `grant --ttl TIME`, `keep LEASE`, `revoke LEASE`, `show LEASE` or `list`",
            ));
        }
        let lease = self.lease.unwrap_or_default();
        match self.action {
            LeaseAction::Grant => {
                let ttl = self.ttl.unwrap_or_default();
                let map: Map = open_user_object(objects, name).await?;
                let lease = map.grant(ttl).await?;
                let granted = printed! { lease: lease.id(), ttl_ms: millis(ttl) };
                context.output.one(&granted, || lease.id().to_string())
            }
            LeaseAction::Keep => {
                let map = find_map(objects, name).await?;
                keep_lease(context, &map, Position(lease)).await
            }
            LeaseAction::Revoke => {
                let map = find_map(objects, name).await?;
                match map.revoke(Position(lease)).await {
                    Ok(keys) => {
                        let text = || format!("{keys} keys removed");
                        context.output.one(&printed! { lease, keys }, text)
                    }
                    Err(LeaseError::Ended(lease)) => Err(ended_lease(FailureKind::NotFound, lease)),
                    Err(error) => Err(error.into()),
                }
            }
            LeaseAction::Show => {
                let lease = Position(lease);
                let map = find_map(objects, name).await?;
                match map.lease(lease).await? {
                    Some(found) => print_lease(context, lease, &found),
                    None => Err(ended_lease(FailureKind::NotFound, lease)),
                }
            }
            LeaseAction::List => {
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
