//! `milonga kv`: reads and writes a replicated map.
//!
//! Each command plays the map from its newest snapshot or its start: fine for scripts. Programs
//! keep a map open.

mod failures;
mod import;
mod lease;
mod options;
mod pair;
mod read;
mod send;
mod txn;
mod values;

use std::path::PathBuf;

use bytes::Bytes;
use clap::Subcommand;
use milonga_client::Position;
use milonga_frontend_server::entries::check_start;
use milonga_objects::directory::INTERNAL_PREFIX;
use milonga_objects::map::{ExpectedValue, Keys, MapOutcome, MapUpdate};
use milonga_objects::{Map, Objects, UpdateOutcome};
use milonga_wire::Role;
use serde::Serialize;

use self::failures::{check_key, find_map, report_conflict, report_ended_lease, reused_key};
use self::options::{FenceOption, IdempotencyOptions, LeaseOption};
use self::pair::KeyValue;
use self::read::{ReadOptions, for_each_pair};
use self::txn::first_updates;
use super::context::CommandContext;
use super::input::{given_value, read_value};
use crate::cli::object::open_user_object;
use crate::failure::Outcome;
use crate::output::{json, line, printed};
use crate::serve::size::parse_size;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga kv put colour red
  milonga kv get colour")]
pub(super) struct KvArguments {
    /// Name of the map.
    #[arg(long, global = true, default_value = "default", value_name = "NAME")]
    map: String,
    /// Size of the cache for values that `kv values` leaves in the log [default: 64MiB].
    #[arg(long, value_name = "SIZE", global = true, value_parser = parse_size)]
    memory: Option<u64>,
    #[command(subcommand)]
    verb: KvCommand,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Sets a key.
    #[command(after_help = "Example:
  milonga kv put colour red
  milonga kv put paid yes --idempotency-key order-17
  milonga kv put worker/7 10.0.0.7:80 --lease 4711
  milonga kv put logo --file logo.png")]
    Put {
        /// Key to set.
        key: String,
        /// Value of the key; `-` reads it from stdin.
        #[arg(required_unless_present = "file")]
        value: Option<String>,
        /// Reads the value from this file; `-` is stdin.
        #[arg(long, conflicts_with = "value")]
        file: Option<PathBuf>,
        #[command(flatten)]
        bound: LeaseOption,
        #[command(flatten)]
        retry: IdempotencyOptions,
        #[command(flatten)]
        fenced: FenceOption,
    },
    /// Prints a key's value.
    #[command(after_help = "Example:
  milonga kv get colour
  milonga kv get colour --at 41 -o json
  milonga kv get logo --raw > logo.png")]
    Get {
        /// Key to read.
        key: String,
        /// Prints the bytes of the value only.
        #[arg(long)]
        raw: bool,
        #[command(flatten)]
        when: ReadOptions,
    },
    /// Removes a key.
    #[command(after_help = "Example:
  milonga kv delete colour")]
    Delete {
        /// Key to remove.
        key: String,
        #[command(flatten)]
        retry: IdempotencyOptions,
        #[command(flatten)]
        fenced: FenceOption,
    },
    /// Sets a key only if it has the expected value or version. Exits 4 otherwise.
    #[command(after_help = "Example:
  milonga kv cas colour --expect red --new blue
  milonga kv cas lock --absent --new mine
  milonga kv cas leader --absent --new host-1 --lease 4711")]
    Cas(CasArgs),
    /// Prints keys and values in order.
    #[command(after_help = "Example:
  milonga kv scan --prefix user/ --limit 10")]
    Scan {
        /// Only keys with this prefix.
        #[arg(long, default_value = "")]
        prefix: String,
        /// Only keys after this one.
        #[arg(long)]
        after: Option<String>,
        /// Maximum number of keys [default: all].
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
        #[command(flatten)]
        when: ReadOptions,
    },
    /// Prints changes as they happen, once and in order.
    ///
    /// All changes of a transaction have the same position. To continue after an interruption, pass
    /// the last printed position to `--from` and drop its changes printed before.
    #[command(after_help = "Example:
  milonga kv watch --prefix user/ --from 0")]
    Watch {
        /// Only keys with this prefix.
        #[arg(long, default_value = "")]
        prefix: String,
        /// First position [default: the end of the log].
        #[arg(long, value_name = "P")]
        from: Option<u64>,
    },
    /// Reads and writes several keys in one transaction.
    ///
    /// The file is a JSON object with `if` (conditions, which must all hold), and `then` and `else`
    /// (lists of `put`, `get`, `delete` and `send`).
    #[command(after_help = "Example:
  milonga kv txn -f - <<< '{\"if\": [{\"key\": \"stock\", \"value\": \"1\"}],
    \"then\": [{\"put\": {\"key\": \"stock\", \"value\": \"0\"}}, {\"put\": {\"key\": \"order\", \"value\": \"7\", \"map\": \"orders\"}}],
    \"else\": [{\"get\": {\"key\": \"stock\"}}]}'

A condition is {\"key\": K} with \"value\": V, \"version\": P, \"absent\": true or \"exists\": true.
A put may name a \"lease\".
A send has the \"topic\", \"key\" and \"value\" of a record for Kafka's clients.
Every condition and step may name another \"map\".
Bytes that are not text are in base64, with \"key_encoding\" or \"encoding\": \"base64\".")]
    Txn {
        /// File with the transaction; `-` is stdin.
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        retry: IdempotencyOptions,
        #[command(flatten)]
        fenced: FenceOption,
    },
    /// Manages leases: their keys are removed when they expire without a renewal.
    ///
    /// Caretakers remove the keys, and so do programs that have the map open with a writer
    /// certificate.
    #[command(after_help = "Example:
  lease=$(milonga kv lease grant --ttl 10s)
  milonga kv put worker/7 10.0.0.7:80 --lease $lease
  milonga kv lease keep $lease &")]
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Shows or sets where values are kept: in memory or in the log.
    ///
    /// A map larger than memory leaves large values in the log and keeps only their positions.
    /// Existing values move when they are put again.
    #[command(after_help = "Example:
  milonga kv values
  milonga kv values --in-log-from 4KiB --map images")]
    Values(values::ValueStorage),
    /// Writes a snapshot of the map, so that later readers need not replay its history.
    #[command(after_help = "Example:
  milonga kv snapshot")]
    Snapshot,
    /// Imports each line of a file: `{"key": …, "value": …}`. Skips keys bound to a lease.
    #[command(after_help = "Example:
  milonga kv import backup.jsonl")]
    Import {
        /// File to import; `-` is stdin.
        file: PathBuf,
    },
    /// Prints all keys as JSON lines.
    #[command(after_help = "Example:
  milonga kv export > backup.jsonl
  milonga kv export --at 1000")]
    Export {
        #[command(flatten)]
        when: ReadOptions,
    },
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("expected").required(true))]
struct CasArgs {
    /// Key to compare and set.
    key: String,
    /// Expected value.
    #[arg(long, group = "expected", value_name = "VALUE")]
    expect: Option<String>,
    /// The key must not exist.
    #[arg(long, group = "expected")]
    absent: bool,
    /// Expected version: the position of the last write.
    #[arg(long, group = "expected", value_name = "P")]
    expect_version: Option<u64>,
    /// New value.
    #[arg(long, value_name = "VALUE")]
    new: String,
    #[command(flatten)]
    bound: LeaseOption,
    #[command(flatten)]
    retry: IdempotencyOptions,
}

#[derive(Serialize)]
struct PrintedWrite<'a> {
    key: &'a str,
    position: u64,
    version: u64,
    /// Done by an earlier write with the same idempotency key, at this position.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    repeated: bool,
}

impl KvArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let objects = Objects::new(&log);
        if let Some(memory) = self.memory {
            objects.hold(memory);
        }
        let name = self.map.as_str();
        match self.verb {
            KvCommand::Put {
                key,
                value,
                file,
                bound,
                retry,
                fenced,
            } => {
                let value = match file {
                    Some(file) => read_value(&file)?,
                    None => given_value(value.unwrap_or_default())?,
                };
                let key = Bytes::from(key);
                let update = match bound.lease.map(Position) {
                    None => MapUpdate::Put { key, value },
                    Some(lease) => MapUpdate::PutLeased {
                        key,
                        value,
                        lease,
                        expect: None,
                    },
                };
                let map: Map = open_user_object(&objects, name).await?;
                write_key(context, &map, &update, &retry, &fenced).await
            }
            KvCommand::Delete { key, retry, fenced } => {
                let update = MapUpdate::Delete(Bytes::from(key));
                let map = find_map(&objects, name).await?;
                write_key(context, &map, &update, &retry, &fenced).await
            }
            KvCommand::Cas(cas) => {
                cas.run(context, &open_user_object(&objects, name).await?)
                    .await
            }
            KvCommand::Txn {
                file,
                retry,
                fenced,
            } => Box::pin(txn::run(context, &objects, name, &file, &retry, &fenced)).await,
            KvCommand::Import { file } => {
                import::import(context, &open_user_object(&objects, name).await?, &file).await
            }
            KvCommand::Values(values) => values.run(context, &objects, name).await,
            KvCommand::Lease(lease) => lease.run(context, &objects, name).await,
            KvCommand::Snapshot => {
                let written = find_map(&objects, name).await?.snapshot().await?;
                let position = written.manifest;
                let as_of = written.as_of;
                let bytes = written.bytes;
                let text = || format!("{bytes} bytes as of {as_of}, at {position}");
                context
                    .output
                    .one(&printed! { position, as_of, bytes }, text)
            }
            KvCommand::Get { key, raw, when } => {
                let map = find_map(&objects, name).await?;
                read::get(context, &map, &key, &when, raw).await
            }
            KvCommand::Scan {
                prefix,
                after,
                limit,
                when,
            } => {
                let limit = limit.unwrap_or(usize::MAX);
                let keys = Keys::prefix(prefix);
                let keys = match after {
                    Some(after) => keys.after(after),
                    None => keys,
                };
                let map = find_map(&objects, name).await?;
                let print = |pair: &KeyValue| context.output.one(pair, || pair.text());
                for_each_pair(&map, keys, limit, &when, print).await
            }
            KvCommand::Watch { prefix, from } => {
                let from = match from {
                    Some(from) => check_start(&log, Position(from)).await?,
                    None => log.end().await?.position,
                };
                let map = open_for_watch(&objects, name).await?;
                read::watch(context, &map, Keys::prefix(prefix), from).await
            }
            KvCommand::Export { when } => {
                let print = |pair: &KeyValue| line(&json(pair));
                let map = find_map(&objects, name).await?;
                for_each_pair(&map, Keys::all(), usize::MAX, &when, print).await
            }
        }
    }
}

/// Opens a map to wait for its changes. A writer creates it if needed; a reader cannot.
async fn open_for_watch(objects: &Objects, name: &str) -> Outcome<Map> {
    if objects.log().caller().may(Role::Writer) && !name.starts_with(INTERNAL_PREFIX) {
        return open_user_object(objects, name).await;
    }
    find_map(objects, name).await
}

async fn write_key(
    context: &CommandContext,
    map: &Map,
    update: &MapUpdate,
    retry: &IdempotencyOptions,
    fenced: &FenceOption,
) -> Outcome {
    let (key, _) = update.written().expect("it writes a key");
    check_key(key)?;

    let (position, mut result, repeated) = match (&fenced.fence, retry.once()) {
        (Some(fence), once) => {
            let done = txn::transact_fenced(context, map, fence, once, |txn| {
                match update.clone() {
                    MapUpdate::PutLeased {
                        key, value, lease, ..
                    } => txn.put_leased(map, key, value, lease),
                    update => txn.update(map, &update),
                }
                Ok(())
            });
            let done = Box::pin(done).await?;
            let position = done.repeats.or(done.position).unwrap_or_default();
            (position, None, done.repeats.is_some())
        }
        (None, None) if is_conditional(update) => {
            let (position, result) = map.update(update).await?;
            (position, Some(result), false)
        }
        // The outcome of an unconditional write is known in advance.
        (None, None) => (map.append(update).await?, None, false),
        (None, Some(once)) => match map.update_once(once, update).await? {
            (position, UpdateOutcome::First(result)) => (position, Some(result), false),
            (_, UpdateOutcome::Repeated { first, outcome }) => (first, outcome, true),
        },
    };

    if let Some(once) = retry.once().filter(|_| repeated) {
        let first = first_updates(map, position).await?;
        let is_same = match &first {
            Some(first) => Some(first.contains(update)),
            None => map.began_with(position, &once.key, &[update]).await?,
        };
        if is_same == Some(false) {
            return Err(reused_key(position));
        }

        let is_refusable = is_conditional(update) && (first.is_some() || fenced.fence.is_none());
        if is_refusable && result.is_none() {
            result = map.outcome_at(position).await?;
        }
    }

    let key = &*String::from_utf8_lossy(key);
    match result {
        Some(MapOutcome::NoLease(lease)) => Err(report_ended_lease(context, key, lease)),
        Some(MapOutcome::Conflict(found)) => {
            let conflict = report_conflict(context, key, found.map(|found| found.version));
            Err(if repeated {
                conflict.about(format!(
                    "refused at {position} already, under this idempotency key"
                ))
            } else {
                conflict
            })
        }
        Some(_) | None => print_write(context, key, position, repeated),
    }
}

fn is_conditional(update: &MapUpdate) -> bool {
    matches!(update, MapUpdate::Cas { .. } | MapUpdate::PutLeased { .. })
}

fn print_write(context: &CommandContext, key: &str, position: Position, repeated: bool) -> Outcome {
    let written = PrintedWrite {
        key,
        position: position.0,
        version: position.0,
        repeated,
    };
    let before = if repeated { " (done before)" } else { "" };
    context
        .output
        .one(&written, || format!("{key} at {position}{before}"))
}

impl CasArgs {
    async fn run(self, context: &CommandContext, map: &Map) -> Outcome {
        let expect = match (self.expect, self.expect_version) {
            (Some(value), _) => ExpectedValue::value(value),
            (None, Some(version)) => ExpectedValue::Version(Position(version)),
            (None, None) => ExpectedValue::Absent,
        };
        let key = Bytes::from(self.key);
        let value = Bytes::from(self.new);

        let update = match self.bound.lease.map(Position) {
            None => MapUpdate::Cas {
                key,
                expect,
                value: Some(value),
            },
            Some(lease) => MapUpdate::PutLeased {
                key,
                value,
                lease,
                expect: Some(expect),
            },
        };

        write_key(
            context,
            map,
            &update,
            &self.retry,
            &FenceOption { fence: None },
        )
        .await
    }
}
