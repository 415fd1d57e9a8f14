//! Advice about disk space: the streams that fill it, and the cursors that keep them.

use milonga_objects::retention::{BlockingCursor, StreamSummary};
use milonga_objects::{Objects, RetentionPolicy};

use super::issues::issue;
use super::{ClusterIssue, ClusterStatus};
use crate::mirror::is_mirror_cursor;
use crate::restore::RESTORE_CURSOR;

/// Streams that the advice for a full disk names.
const LARGEST_SHOWN: usize = 3;

impl ClusterStatus {
    /// Names the largest streams if a log unit is full, and the cursors that hold streams beyond
    /// their limits. A mirror gets no advice, since it follows the trims of its source.
    /// It replays objects, so [`ClusterStatus::of`] leaves it out.
    pub async fn space_advice(&self, objects: &Objects) -> Vec<ClusterIssue> {
        if self.mirror {
            return vec![];
        }
        let policy = RetentionPolicy::of(objects);
        let cursors = policy.blocking_cursors().await.unwrap_or_default();
        let mut full = self.issues.iter().filter(|it| it.code == "disk-full");
        let is_full = full.any(|it| self.units.iter().any(|unit| unit.name == it.subject));
        if !is_full && cursors.is_empty() {
            return vec![];
        }
        let streams = policy.streams().await.unwrap_or_default();
        let largest = largest_streams(&streams).into_iter().filter(|_| is_full);
        largest
            .chain(cursors.iter().map(|it| blocked_trim(it, &streams)))
            .collect()
    }
}

fn largest_streams(streams: &[StreamSummary]) -> Vec<ClusterIssue> {
    let advice = |stream: &StreamSummary| {
        let text = format!("has {}", mebibytes(stream.bytes));
        issue("large-stream", stream.label(), text, way_to_free(stream))
    };
    let least = streams.first().map_or(0, |largest| largest.bytes / 100);
    let units = deletable(streams).into_iter().filter(|it| it.bytes > least);
    units.take(LARGEST_SHOWN).map(advice).collect()
}

/// The streams that a user thinks of as one thing: a topic, not its partitions or its namespace.
fn deletable(streams: &[StreamSummary]) -> Vec<&StreamSummary> {
    let wholes = streams.iter().filter(|it| !it.is_part());
    let above: std::collections::BTreeSet<_> = wholes.clone().filter_map(|it| it.parent).collect();
    wholes.filter(|it| !above.contains(&it.stream)).collect()
}

fn way_to_free(stream: &StreamSummary) -> String {
    let name = quoted(&stream.label());
    match (&stream.kind, stream.parent) {
        _ if stream.removed => format!(
            "it is removed, and caretakers free it unless `milonga stream show {}` names a cursor",
            stream.stream
        ),
        (None, _) => format!(
            "run `milonga stream retention {name} --size SIZE`, or `milonga stream delete {name}`"
        ),
        _ if stream.is_topic() => format!(
            "delete this topic with `milonga stream delete {name}`, or lower its `retention.bytes` with Kafka's tools, which need the `admin` grant on it"
        ),
        (Some(_), Some(_)) => "delete it with the program that owns it".to_owned(),
        (Some(kind), None) if kind == "etcd" => {
            "delete keys and compact with an etcd client".to_owned()
        }
        (Some(kind), None) if kind == "kafka" => {
            "delete unused groups with Kafka's tools".to_owned()
        }
        (Some(_), None) => {
            format!("delete some of its content, or all with `milonga object remove {name}`")
        }
    }
}

fn blocked_trim(cursor: &BlockingCursor, streams: &[StreamSummary]) -> ClusterIssue {
    let largest = streams.iter().find(|it| it.stream == cursor.stream);
    let largest = largest.map_or_else(|| cursor.stream.to_string(), StreamSummary::label);
    let position = cursor.position;
    let bytes = mebibytes(cursor.bytes);
    let name = quoted(&cursor.name);
    let text = if cursor.keeps_all {
        format!(
            "has no stream, so it keeps all from position {position} on: at least {bytes} beyond their limits, above all in {largest}"
        )
    } else {
        format!("keeps {largest} from position {position} on: at least {bytes} beyond its limit")
    };
    let fix = if is_mirror_cursor(&cursor.name) {
        format!(
            "let its `milonga cluster mirror` catch up, or give the mirror up with `milonga cursor delete {name}`"
        )
    } else if cursor.name == RESTORE_CURSOR {
        format!(
            "a restore with --keep-all has set it; to free space again, run `milonga cursor delete {name}`"
        )
    } else {
        format!("let its consumer catch up, or run `milonga cursor delete {name}`")
    };
    issue("trim-blocked", format!("cursor {}", cursor.name), text, fix)
}

/// A name as one argument for a shell. Any writer may have chosen it.
fn quoted(name: &str) -> String {
    if name
        .chars()
        .all(|it| it.is_alphanumeric() || "/-_.@".contains(it))
    {
        return name.to_owned();
    }
    format!("'{}'", name.replace('\'', r"'\''"))
}

#[allow(clippy::cast_precision_loss)]
fn mebibytes(bytes: u64) -> String {
    format!("{:.2} MiB", bytes as f64 / f64::from(1 << 20))
}
