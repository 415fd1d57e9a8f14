//! Advice about disk space: the streams that fill it, and the cursors that keep them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use milonga_objects::retention::{
    BlockingCursor, DIVERGED_CURSOR, FullDisk, MEMORY, RangeOwner, StreamSummary,
};
use milonga_objects::{Cursors, Objects, RetentionPolicy};

use super::issues::issue;
use super::{ClusterIssue, ClusterStatus};
use crate::mirror::is_mirror_cursor;
use crate::restore::RESTORE_CURSOR;

/// Streams that the advice for a full disk names.
const LARGEST_SHOWN: usize = 3;
/// The kind of the object with the transactional ids of a Kafka namespace.
const TRANSACTIONS_KIND: &str = "kafka-transactions";
/// A full unit that takes no new records limits no deletion.
const CLOSED_DISK: FullDisk = FullDisk {
    free_bytes: u64::MAX,
    reserve_bytes: 0,
    has_only_reserve: false,
};

impl ClusterStatus {
    /// Names the largest streams if a log unit is full, and the cursors that hold streams beyond
    /// their limits. A mirror gets no advice, since it follows the trims of its source.
    /// It replays objects, so [`ClusterStatus::of`] leaves it out.
    pub async fn space_advice(&self, objects: &Objects) -> Vec<ClusterIssue> {
        if self.mirror {
            return vec![];
        }
        let policy = RetentionPolicy::of(objects);
        let mut cursors = policy.blocking_cursors().await.unwrap_or_default();
        cursors.retain(|cursor| cursor.name != DIVERGED_CURSOR);
        let mark = Vec::from_iter(divergence_mark(objects).await);

        let mut full = self.issues.iter().filter(|it| it.code == "disk-full");
        let is_full = full.any(|it| self.units.iter().any(|unit| unit.name == it.subject));
        if !is_full && cursors.is_empty() {
            return mark;
        }

        let streams = policy.streams().await.unwrap_or_default();
        let disk = FullDisk::find(objects.log()).await.unwrap_or_default();
        let largest = largest_streams(&streams, disk.unwrap_or(CLOSED_DISK))
            .into_iter()
            .filter(|_| is_full);
        largest
            .chain(cursors.iter().map(|it| blocked_trim(it, &streams)))
            .chain(mark)
            .collect()
    }
}

/// This cursor also stops snapshots, so it may fill the disks without holding up any trim.
async fn divergence_mark(objects: &Objects) -> Option<ClusterIssue> {
    Cursors::of(objects).get(DIVERGED_CURSOR).await.ok()??;
    let text = "stops all snapshots and trims, since replicas have differed";
    Some(issue(
        "trim-blocked",
        format!("cursor {DIVERGED_CURSOR}"),
        text,
        way_to_unmark(),
    ))
}

fn way_to_unmark() -> String {
    format!(
        "once the wrong replica is replaced and all front ends have restarted, run `milonga cursor delete {DIVERGED_CURSOR}`"
    )
}

fn largest_streams(streams: &[StreamSummary], disk: FullDisk) -> Vec<ClusterIssue> {
    let advice = |stream: StreamSummary| {
        let text = format!("has {}", mebibytes(stream.bytes));
        let mut steps = ways_to_release(&stream);
        steps.push(way_to_free(&stream, disk));
        issue("large-stream", stream.label(), text, steps.join("; then "))
    };
    let least = streams.first().map_or(0, |largest| largest.bytes / 100);
    let units = deletable(streams).into_iter().filter(|it| it.bytes > least);
    units.take(LARGEST_SHOWN).map(advice).collect()
}

/// The streams that a user thinks of as one thing, largest first: a topic with its partitions, and
/// a namespace without its topics and transactional ids.
fn deletable(streams: &[StreamSummary]) -> Vec<StreamSummary> {
    let wholes = streams
        .iter()
        .filter(|it| !it.is_part() || it.kind.as_deref() == Some(TRANSACTIONS_KIND));
    let mut all: BTreeMap<_, _> = wholes.clone().map(|it| (it.stream, it.clone())).collect();
    for whole in wholes {
        if let Some(parent) = whole.parent.and_then(|it| all.get_mut(&it)) {
            parent.bytes = parent.bytes.saturating_sub(whole.bytes);
        }
    }
    let mut all: Vec<_> = all.into_values().collect();
    all.sort_by_key(|it| Reverse(it.bytes));
    all
}

/// The steps without which a deletion is refused, or frees nothing.
fn ways_to_release(stream: &StreamSummary) -> Vec<String> {
    let mut steps = vec![];
    for hold in stream.held_by.iter().take(LARGEST_SHOWN) {
        if matches!(&hold.what, RangeOwner::Cursor(cursor) if cursor == DIVERGED_CURSOR) {
            steps.push(way_to_unmark());
        } else if let RangeOwner::Cursor(cursor) = &hold.what {
            let cursor = quoted(cursor);
            steps.push(format!(
                "let the cursor {cursor} catch up, or give up its consumer with `milonga cursor delete {cursor}`"
            ));
        }
    }
    let is_object = stream.kind.is_some() && stream.parent.is_none() && !stream.removed;
    if is_object && stream.retention.is_some() {
        let name = quoted(&stream.label());
        steps.push(format!(
            "release its history with `milonga stream retention {name} --default`"
        ));
    }
    steps
}

fn way_to_free(stream: &StreamSummary, disk: FullDisk) -> String {
    let name = quoted(&stream.label());
    let kept = mebibytes(disk.content_bytes_max(stream.bytes));
    let enough = format!("until at most {kept} remain");
    // Their deletions are essential records, and caretakers write their snapshots.
    let can_shrink = !disk.has_only_reserve && stream.snapshot_bytes <= MEMORY;
    match stream.kind.as_deref() {
        _ if stream.removed => "wait for the caretakers: it is removed already".to_owned(),
        None => format!(
            "run `milonga stream retention {name} --size SIZE`, or `milonga stream delete {name}`"
        ),
        _ if stream.is_topic() => format!(
            "delete this topic with `milonga stream delete {name}`, or, unless it is compacted, lower its `retention.bytes` with Kafka's tools, which need the `admin` grant on it"
        ),
        Some(TRANSACTIONS_KIND) => format!(
            "delete transactional ids with `milonga object expire {name} --unused-for AGE`, {enough}"
        ),
        _ if stream.parent.is_some() => "delete it with the program that owns it".to_owned(),
        Some("etcd") => format!(
            "delete ranges of keys {enough}, and compact, with an etcd client; if a change feed of this keyspace stays behind, delete its topic, too"
        ),
        Some("kafka") => format!(
            "delete groups with `milonga object expire {name} --unused-for AGE`, or with Kafka's tools, {enough}"
        ),
        Some("cursors") => format!("delete cursors (`milonga cursor list`) {enough}"),
        Some("directory") => format!("remove objects (`milonga object list`) {enough}"),
        _ if stream.stream.is_secret() => format!("delete users and roles {enough}"),
        Some("keeping") => "free another stream: the cluster trims this one itself".to_owned(),
        Some("map" | "queue" | "set") if can_shrink => {
            format!("delete its content {enough}, or all with `milonga object remove {name}`")
        }
        Some(_) => format!("run `milonga object remove {name}`, or free another stream"),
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

#[cfg(test)]
mod tests {
    use milonga_wire::{Position, StreamId};

    use super::*;

    fn object(name: &str, kind: &str, mebibytes: u64) -> StreamSummary {
        StreamSummary {
            name: Some(name.to_owned()),
            stream: StreamId::of_name(name),
            kind: Some(kind.to_owned()),
            parent: None,
            parts: 1,
            removed: false,
            records: 1,
            bytes: mebibytes << 20,
            snapshot_bytes: 0,
            trimmed: Position::FIRST,
            retention: None,
            held_by: vec![],
        }
    }

    /// Regression: a namespace with a topic was never named.
    #[test]
    fn groups_count_apart_from_the_topics_of_their_namespace() {
        let namespace = object("kafka", "kafka", 90);
        let topic = StreamSummary {
            parent: Some(namespace.stream),
            ..object("kafka/t@7", "folder", 10)
        };

        let found = deletable(&[namespace, topic.clone()]);

        assert_eq!(found, [object("kafka", "kafka", 80), topic]);
    }

    #[test]
    fn the_advised_deletion_is_accepted_and_its_snapshot_fits() {
        for (kind, mebibytes, has_only_reserve, words) in [
            ("etcd", 100, true, "at most 6.00 MiB"),
            ("map", 12, false, "at most 3.00 MiB"),
            ("map", 12, true, "run `milonga object remove o`"),
        ] {
            let disk = FullDisk {
                free_bytes: 8 << 20,
                reserve_bytes: 8 << 20,
                has_only_reserve,
            };

            let advice = way_to_free(&object("o", kind, mebibytes), disk);

            assert!(advice.contains(words), "{advice}");
        }
    }
}
