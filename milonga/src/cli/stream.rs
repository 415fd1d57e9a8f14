//! `milonga stream`: the space that streams take, their retention, and their trims.

use std::time::Duration;

use clap::Subcommand;
use indicatif::BinaryBytes;
use milonga_host::clock::millis;
use milonga_objects::directory::INTERNAL_PREFIX;
use milonga_objects::retention::{
    NO_STREAM_NAME, RangeOwner, RequiredRange, Retention, RetentionState, StreamSummary,
    StreamTrimError,
};
use milonga_objects::{Objects, RetentionPolicy};
use milonga_store::topics::namespace_admin;
use milonga_wire::{Position, StreamId};

use super::archive::save_before_deletion;
use super::arguments::{StreamArgument, parse_position};
use super::context::CommandContext;
use super::log::{deleted_records, parse_age};
use crate::failure::{Failure, Outcome};
use crate::output::{notice, or_dash, printed};
use crate::serve::size::parse_size_with_unit;
use crate::serve::time::spell_duration;

#[derive(Debug, Subcommand)]
pub(super) enum StreamCommand {
    /// Lists streams, objects and topics with their bytes, largest first.
    ///
    /// The bytes are the payloads on one replica. An object includes its snapshots and its parts.
    #[command(after_help = "Example:
  milonga stream list
  milonga stream list --all -o json")]
    List {
        /// Also lists the parts of objects, such as the partitions of topics.
        #[arg(long)]
        all: bool,
    },
    /// Shows the bytes of a stream, its retention, and what holds it. Exits 5 if there is none.
    #[command(after_help = "Example:
  milonga stream show orders")]
    Show {
        /// Name or id, as in `milonga stream list`.
        stream: StreamArgument,
    },
    /// Shows or sets the retention of a stream.
    ///
    /// For an object, it keeps the history behind its snapshots, for roll-backs and reads of the
    /// past. It deletes nothing that the object needs.
    ///
    /// With a local limit, older records leave the disks and live only in the archive. Readers
    /// still get them, until the other limits delete them.
    #[command(after_help = "Example:
  milonga stream retention orders --age 7d --size 20GiB
  milonga stream retention audit --forever --local-age 1d")]
    Retention(RetentionArguments),
    /// Deletes the records of a stream below a position. Exits 4 if something needs them.
    #[command(after_help = "Example:
  milonga stream trim orders 100000")]
    Trim {
        /// Name or id, as in `milonga stream list`.
        stream: StreamArgument,
        /// First position to keep.
        #[arg(value_parser = parse_position)]
        position: u64,
    },
    /// Deletes all records of a stream, and its retention. Exits 4 if something needs them.
    ///
    /// A later append begins the stream again. `NAMESPACE/TOPIC` deletes one Kafka topic, with its
    /// settings and committed offsets. Both work on a full disk.
    #[command(after_help = "Example:
  milonga stream delete orders
  milonga stream delete kafka/clicks")]
    Delete {
        /// Name or id, as in `milonga stream list`.
        stream: StreamArgument,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct RetentionArguments {
    /// Name or id, as in `milonga stream list`. The stream need not have records yet.
    stream: StreamArgument,
    /// Deletes records older than this, e.g. `7d`.
    #[arg(long, value_parser = parse_age, value_name = "TIME")]
    age: Option<Duration>,
    /// Deletes the oldest records above this size, e.g. `20GiB`; replicas do not count.
    #[arg(long, value_parser = parse_size_with_unit, value_name = "SIZE")]
    size: Option<u64>,
    /// Keeps all records, whatever `milonga log retention` says.
    #[arg(long, conflicts_with_all = ["age", "size"])]
    forever: bool,
    /// Keeps records older than this only in the archive, e.g. `1d`.
    #[arg(long, value_parser = parse_age, value_name = "TIME")]
    local_age: Option<Duration>,
    /// Keeps the oldest records above this size only in the archive, e.g. `1GiB`.
    #[arg(long, value_parser = parse_size_with_unit, value_name = "SIZE")]
    local_size: Option<u64>,
    /// Removes the local limits. Records that have left the disks stay readable in the archive.
    #[arg(long, conflicts_with_all = ["local_age", "local_size"])]
    local_forever: bool,
    /// Removes the stream's own retention, and its local limits.
    #[arg(long, conflicts_with_all = ["age", "size", "forever", "local_age", "local_size"])]
    default: bool,
}

impl StreamCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let policy = RetentionPolicy::of(&Objects::new(&context.cluster.connect()?));
        let mut streams = policy.streams().await?;
        match self {
            Self::List { all } => {
                streams.retain(|it| all || !it.is_part());
                print_list(context, &streams)
            }
            Self::Show { stream } => print_one(context, &policy, &existing(&streams, &stream)?),
            Self::Retention(arguments) => arguments.run(context, &policy, &streams).await,
            Self::Trim { stream, position } => {
                let found = existing(&streams, &stream)?;
                Box::pin(save_before_deletion(context)).await?;
                let trimmed = policy.trim_stream(found.stream, Position(position)).await;
                let trimmed = trimmed.map_err(|error| with_advice(error, &found))?;
                let shown = printed! { name: &found.name, stream: found.stream, trimmed };
                context
                    .output
                    .one(&shown, || format!("trimmed {} to {trimmed}", found.label()))
            }
            Self::Delete { stream } => delete(context, &policy, &streams, &stream).await,
        }
    }
}

async fn delete(
    context: &CommandContext,
    policy: &RetentionPolicy,
    streams: &[StreamSummary],
    asked: &StreamArgument,
) -> Outcome {
    let found = find(streams, asked)?;
    let bytes = found.map_or(0, |it| it.bytes);
    Box::pin(save_before_deletion(context)).await?;

    if let Some(name) = topic_path(found, asked)?
        && Box::pin(namespace_admin::delete_topic(policy.objects(), &name)).await?
    {
        let shown = printed! { name: &name, stream: found.map(|it| it.stream), bytes };
        return context.output.one(&shown, || {
            format!("deleted the topic {name}, with {}", BinaryBytes(bytes))
        });
    }

    let found = existing(streams, asked)?;
    let trimmed = policy.delete_stream(found.stream).await;
    let trimmed = trimmed.map_err(|error| with_advice(error, &found))?;
    let shown = printed! { name: &found.name, stream: found.stream, trimmed, bytes };
    context.output.one(&shown, || {
        format!("deleted {}, with {}", found.label(), BinaryBytes(bytes))
    })
}

/// The name of the topic that a deletion may mean. It must have its namespace: otherwise, the
/// repeated deletion of a stream would hit a topic of the same name.
fn topic_path(found: Option<&StreamSummary>, asked: &StreamArgument) -> Outcome<Option<String>> {
    let Some(found) = found else {
        // A topic has no stream until it is used.
        return Ok(asked.name().filter(|it| it.contains('/')));
    };
    if !found.is_topic() || found.removed {
        return Ok(None);
    }

    let label = found.label();
    let (path, _) = label.rsplit_once('@').unwrap_or_default();
    match asked.name() {
        Some(name) if name != label && name != path => Err(Failure::conflict(format!(
            "`{name}` is a Kafka topic; nothing was changed; to delete it, run `milonga stream delete {path}`"
        ))),
        _ => Ok(Some(label)),
    }
}

impl RetentionArguments {
    async fn run(
        self,
        context: &CommandContext,
        policy: &RetentionPolicy,
        streams: &[StreamSummary],
    ) -> Outcome {
        let has_limit = self.age.is_some() || self.size.is_some();
        let has_local_limit = self.local_age.is_some() || self.local_size.is_some();
        let sets_total = has_limit || self.forever || self.default;
        if !sets_total && !has_local_limit && !self.local_forever {
            return print_one(context, policy, &existing(streams, &self.stream)?);
        }

        let found = find(streams, &self.stream)?;
        if let Some(part) = found.filter(|it| it.parent.is_some() && !self.default) {
            return Err(Failure::conflict(format!(
                "`{}` belongs to another object; nothing was changed; for a Kafka topic, set `retention.ms`, `retention.bytes` or `remote.storage.enable` with `milonga topic set`",
                part.label()
            )));
        }

        if let Some(object) = found.filter(|it| it.kind.is_some() && has_local_limit) {
            return Err(Failure::conflict(format!(
                "`{}` is an object, whose records stay on the disks; nothing was changed; `--age` limits its history",
                object.label()
            )));
        }

        let stream = match (found, self.stream.name().as_deref()) {
            (Some(found), _) => found.stream,
            (None, Some(NO_STREAM_NAME)) => StreamId::NONE,
            (None, _) => self.stream.0,
        };
        let before = policy.read_stale(|it| it.retention_of(stream));
        let before = before.filter(|_| has_limit).unwrap_or_default();
        let retention = Retention {
            age_ms: self.age.map(millis).or(before.age_ms),
            bytes: self.size.or(before.bytes),
        };

        if self.default || !sets_total && !has_local_limit {
            existing(streams, &self.stream)?;
        }
        // First, since it is refused without an archive. That of a topic follows its settings.
        let is_native = found.is_none_or(|it| it.kind.is_none());
        if is_native && (has_local_limit || self.local_forever || self.default) {
            let local = has_local_limit.then(|| self.local_limits(policy, stream));
            policy.retain_locally(stream, local).await?;
        }
        if sets_total {
            let retention = (!self.default).then_some(retention);
            policy.retain_stream(stream, retention).await?;
        }
        if found.is_none() {
            notice("the stream has no records yet; this does not apply to a later object or topic");
            policy
                .log()
                .name_streams(self.stream.name().as_slice())
                .await;
        }

        let after = policy.streams().await?;
        let shown = after.into_iter().find(|it| it.stream == stream);
        // An empty stream is listed only while it has a retention.
        let shown = shown.or(found.map(|it| StreamSummary {
            retention: None,
            local_retention: None,
            ..it.clone()
        }));
        shown.map_or(Ok(()), |shown| print_one(context, policy, &shown))
    }

    /// The given local limits, and for the others those that `stream` has.
    fn local_limits(&self, policy: &RetentionPolicy, stream: StreamId) -> Retention {
        let before = policy.read_stale(|it| it.local_retention().get(&stream).copied());
        let before = before.unwrap_or_default();
        Retention {
            age_ms: self.local_age.map(millis).or(before.age_ms),
            bytes: self.local_size.or(before.bytes),
        }
    }
}

/// Finds a stream by its id or name, or a topic `NAMESPACE/TOPIC@POSITION` by a part of its name.
/// A name that fits several is refused, since the wrong one might be deleted.
pub(super) fn find<'a>(
    streams: &'a [StreamSummary],
    asked: &StreamArgument,
) -> Outcome<Option<&'a StreamSummary>> {
    let name = asked.name();
    let is_meant = |it: &&StreamSummary| {
        it.stream == asked.0
            || name
                .as_ref()
                .is_some_and(|name| !it.removed && has_name(it, name))
    };
    let found: Vec<_> = streams.iter().filter(is_meant).collect();
    if found.len() < 2 {
        return Ok(found.first().copied());
    }

    let ids: Vec<_> = found
        .iter()
        .map(|it| format!("{} ({} {})", it.stream, kind_of(it), it.label()))
        .collect();
    Err(Failure::conflict(format!(
        "several streams have that name; expected one of the ids {}",
        ids.join(", ")
    )))
}

fn has_name(stream: &StreamSummary, asked: &str) -> bool {
    let name = stream.name.as_deref().unwrap_or_default();
    let numbered = name.rsplit_once('@').filter(|_| stream.parent.is_some());
    name == asked
        || numbered.is_some_and(|(path, _)| {
            path == asked || path.split_once('/').is_some_and(|(_, rest)| rest == asked)
        })
}

fn existing(streams: &[StreamSummary], asked: &StreamArgument) -> Outcome<StreamSummary> {
    let Some(mut found) = find(streams, asked)?.cloned() else {
        let name = asked.name().unwrap_or_else(|| asked.0.to_string());
        return Err(Failure::not_found(format!(
            "there is no stream `{name}`; see `milonga stream list`"
        )));
    };
    found.name = found.name.or_else(|| asked.name());
    Ok(found)
}

fn with_advice(error: StreamTrimError, stream: &StreamSummary) -> Failure {
    let StreamTrimError::Needed(need) = &error else {
        return error.into();
    };
    let advice = match need.what {
        RangeOwner::Cursor(_) => {
            "let its consumer catch up, or use `milonga cursor set` or `milonga cursor delete`"
        }
        RangeOwner::Pin(_) => {
            "a backup, a roll-back or a reader of a snapshot is at work; try again later"
        }
        _ if stream.removed => "it is removed already, and the caretakers free it",
        _ if stream.parent.is_some() => {
            "use the program that owns it; `milonga stream delete NAMESPACE/TOPIC` deletes a whole topic"
        }
        _ if stream.label().starts_with(INTERNAL_PREFIX) => "the cluster trims its own objects",
        _ if stream.kind.as_deref() == Some("etcd") => {
            "delete keys and compact with an etcd client"
        }
        _ if stream.kind.as_deref() == Some("kafka") => {
            "it is a namespace of Kafka topics; delete one of them with `milonga stream delete NAMESPACE/TOPIC`"
        }
        _ => {
            "a long history is trimmed by itself, behind a snapshot; `milonga object remove` deletes the whole object"
        }
    };
    Failure::conflict(format!("{error}; {advice}"))
}

fn kind_of(stream: &StreamSummary) -> String {
    let removed = if stream.removed { "removed " } else { "" };
    let kind = if stream.is_topic() {
        "topic"
    } else {
        stream.kind.as_deref().unwrap_or("stream")
    };
    format!("{removed}{kind}")
}

fn print_list(context: &CommandContext, streams: &[StreamSummary]) -> Outcome {
    let head = [
        "name",
        "kind",
        "bytes",
        "records",
        "trimmed",
        "retention",
        "held by",
    ];
    context.output.list(streams, &head, |one| {
        vec![
            one.label(),
            kind_of(one),
            match one.offloaded_bytes {
                0 => BinaryBytes(one.bytes).to_string(),
                _ => format!(
                    "{} ({} local)",
                    BinaryBytes(one.bytes),
                    BinaryBytes(one.local_bytes())
                ),
            },
            one.records.to_string(),
            one.trimmed.to_string(),
            or_dash(one.retention.map(limits)),
            or_dash(one.held_by.first().map(|hold| &hold.what)),
        ]
    })
}

fn limits(retention: Retention) -> String {
    let age = retention
        .age_ms
        .map(|age| spell_duration(Duration::from_millis(age)));
    match (age, retention.bytes.map(BinaryBytes)) {
        (Some(age), Some(size)) => format!("{age} or {size}"),
        (Some(age), None) => age,
        (None, Some(size)) => size.to_string(),
        (None, None) => "forever".to_owned(),
    }
}

fn print_one(context: &CommandContext, policy: &RetentionPolicy, one: &StreamSummary) -> Outcome {
    let of_log = policy.read_stale(RetentionState::retention);
    let deletes = match (one.retention, &one.kind) {
        _ if one.removed => "everything".to_owned(),
        (Some(own), Some(_)) if own.has_limit() => {
            format!("history beyond {}, but none of its content", limits(own))
        }
        (Some(own), _) => deleted_records(own.age_ms, own.bytes),
        (None, _) if one.parent.is_some() => {
            "what its owner releases, such as expired messages".to_owned()
        }
        (None, Some(_)) => "a long history behind a snapshot".to_owned(),
        (None, None) => deleted_records(of_log.age_ms, of_log.bytes) + " (`milonga log retention`)",
    };

    let mut lines = vec![
        format!("name       {}", one.label()),
        format!("kind       {}", kind_of(one)),
        format!("id         {}", one.stream),
        format!("records    {}", one.records),
        format!("bytes      {}", BinaryBytes(one.bytes)),
    ];
    if one.kind.is_some() {
        lines.push(format!(
            "snapshots  {} of those",
            BinaryBytes(one.snapshot_bytes)
        ));
    }
    if one.offloaded_bytes > 0 || one.local_retention.is_some() {
        let bytes = BinaryBytes(one.offloaded_bytes);
        lines.push(format!(
            "offloaded  {bytes} of those are only in the archive"
        ));
    }
    lines.extend((one.parts > 0).then(|| format!("parts      {}", one.parts)));
    lines.push(format!("trimmed    {}", one.trimmed));
    lines.push(format!("deletes    {deletes}"));
    if let Some(local) = one.local_retention {
        let records = deleted_records(local.age_ms, local.bytes);
        lines.push(format!("offloads   {records}"));
    }
    for RequiredRange { what, from, .. } in &one.held_by {
        lines.push(format!("needed     from {from} on by {what}"));
    }

    context.output.one(one, || lines.join("\n"))
}
