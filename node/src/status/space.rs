//! Advice about disk space: the streams that fill it, and the cursors that keep them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use milonga_objects::cursors::is_managed_cursor;
use milonga_objects::retention::{
    BlockingCursor, DIVERGED_CURSOR, FullDisk, MEMORY, RangeOwner, StreamSummary,
};
use milonga_objects::{Cursors, Objects, RetentionPolicy};

use super::issues::issue;
use super::{ClusterIssue, ClusterStatus};
use milonga_archive::mirror::is_mirror_cursor;
use milonga_archive::restore::RESTORE_CURSOR;

/// Streams that the advice for a full disk names.
const LARGEST_SHOWN: usize = 3;
/// Bytes that count for a record besides its payload, so that empty records are named, too.
const RECORD_BYTES: u64 = 16;
/// The kind of the object with the transactional ids of a Kafka namespace.
const TRANSACTIONS_KIND: &str = "kafka-transactions";
/// Used if the full unit is only in closed segments, where it limits no deletion.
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
    let advice = |stream: &StreamSummary| {
        let text = format!("has {}", mebibytes(stream.bytes));
        let mut steps = ways_to_release(stream);
        steps.push(way_to_free(stream, disk));
        issue("large-stream", stream.label(), text, steps.join("; then "))
    };

    let all = deletable(streams);
    let total_bytes: u64 = all.iter().map(stored_bytes).sum();
    let large = all.partition_point(|stream| stored_bytes(stream) > total_bytes / 20);
    let (large, small) = all.split_at(large.min(LARGEST_SHOWN));
    small_streams(small, total_bytes)
        .into_iter()
        .chain(large.iter().map(advice))
        .collect()
}

/// Advice for each kind of `streams` that has a fifth of `total_bytes` together.
fn small_streams(streams: &[StreamSummary], total_bytes: u64) -> Vec<ClusterIssue> {
    let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for stream in streams.iter().filter(|stream| !stream.removed) {
        kinds
            .entry(way_to_free_many(stream))
            .or_default()
            .push(stream);
    }

    let mut advice = vec![];
    for ((kind, fix), streams) in kinds {
        let bytes = streams.iter().copied().map(stored_bytes).sum();
        if bytes > total_bytes / 5 {
            let typical = streams[streams.len() / 2];
            let text = format!(
                "({}, such as {}) have {} together",
                streams.len(),
                typical.label(),
                mebibytes(bytes)
            );
            let mut steps = ways_to_release(typical);
            steps.push(fix.to_owned());
            advice.push(issue("many-streams", kind, text, steps.join("; then ")));
        }
    }
    advice
}

/// The word for streams like this one, and the way to delete many of them.
fn way_to_free_many(stream: &StreamSummary) -> (&'static str, &'static str) {
    if stream.is_topic() {
        (
            "topics",
            "delete topics with Kafka's tools, which take a pattern, or lower their retention",
        )
    } else if stream.kind.is_some() {
        (
            "objects",
            "run `milonga object remove --prefix PREFIX`; `milonga stream list` has their names",
        )
    } else {
        (
            "streams",
            "run `milonga log retention --age AGE`, which applies to all streams without a retention of their own, or delete some of those in `milonga stream list`",
        )
    }
}

fn stored_bytes(stream: &StreamSummary) -> u64 {
    stream.bytes + stream.records * RECORD_BYTES
}

/// The streams that a user thinks of as one thing, largest first: a topic with its partitions, and
/// a namespace without its topics and transactional ids. Offloaded records do not count.
fn deletable(streams: &[StreamSummary]) -> Vec<StreamSummary> {
    let wholes = streams
        .iter()
        .filter(|it| !it.is_part() || it.kind.as_deref() == Some(TRANSACTIONS_KIND));
    let wholes = wholes.map(|it| StreamSummary {
        records: it.records - it.offloaded_records,
        bytes: it.local_bytes(),
        ..it.clone()
    });
    let mut all: BTreeMap<_, _> = wholes.clone().map(|it| (it.stream, it)).collect();
    for whole in wholes {
        if let Some(parent) = whole.parent.and_then(|it| all.get_mut(&it)) {
            parent.bytes = parent.bytes.saturating_sub(whole.bytes);
            parent.records = parent.records.saturating_sub(whole.records);
        }
    }
    let mut all: Vec<_> = all.into_values().collect();
    all.sort_by_key(|it| Reverse(stored_bytes(it)));
    all
}

/// The steps without which a deletion is refused, or frees nothing.
fn ways_to_release(stream: &StreamSummary) -> Vec<String> {
    let cursors = stream.held_by.iter().filter_map(|hold| match &hold.what {
        RangeOwner::Cursor(name) => Some(name),
        RangeOwner::Object(_) | RangeOwner::Pin(_) | RangeOwner::Stream(_) => None,
    });
    let (mut single, others): (Vec<_>, Vec<_>) = cursors.partition(|name| is_managed_cursor(name));

    let mut steps = vec![];
    if others.len() > LARGEST_SHOWN {
        steps.push(format!(
            "let {} or more cursors like {} catch up, or give up their consumers with `milonga cursor delete --prefix PREFIX`",
            others.len(), quoted(others[0])
        ));
    } else {
        single.extend(others);
    }
    steps.extend(
        single
            .iter()
            .take(2 * LARGEST_SHOWN)
            .map(|name| way_to_pass(name)),
    );

    let is_object = stream.kind.is_some() && stream.parent.is_none() && !stream.removed;
    if is_object && stream.retention.is_some() {
        let name = last_argument(&stream.label());
        steps.push(format!(
            "release its history with `milonga stream retention --default {name}`"
        ));
    }
    steps
}

fn way_to_pass(cursor: &str) -> String {
    if cursor == DIVERGED_CURSOR {
        return way_to_unmark();
    }
    let name = last_argument(cursor);
    let cursor = quoted(cursor);
    format!(
        "let the cursor {cursor} catch up, or give up its consumer with `milonga cursor delete {name}`"
    )
}

fn way_to_free(stream: &StreamSummary, disk: FullDisk) -> String {
    let name = last_argument(&stream.label());
    let kept = mebibytes(disk.content_bytes_max(stream.bytes));
    let enough = format!("until at most {kept} remain");
    // Their deletions are essential records, and caretakers write their snapshots.
    let can_shrink = !disk.has_only_reserve && stream.snapshot_bytes <= MEMORY;
    match stream.kind.as_deref() {
        _ if stream.removed => "wait for the caretakers: it is removed already".to_owned(),
        None => format!(
            "run `milonga stream retention --size SIZE {name}`, or `milonga stream delete {name}`"
        ),
        _ if stream.is_topic() => format!(
            "delete this topic with `milonga stream delete {name}`, or, unless it is compacted, lower its `retention.bytes` with Kafka's tools, which need the `admin` grant on it"
        ),
        Some(TRANSACTIONS_KIND) => format!(
            "delete transactional ids with `milonga object expire --unused-for AGE {name}`, {enough}"
        ),
        _ if stream.parent.is_some() => "delete it with the program that owns it".to_owned(),
        Some("etcd") => format!(
            "delete ranges of keys {enough}, and compact, with an etcd client; if a change feed of this keyspace stays behind, delete its topic, too"
        ),
        Some("kafka") => format!(
            "delete groups with `milonga object expire --unused-for AGE {name}`, or with Kafka's tools, {enough}"
        ),
        Some("cursors") => {
            format!("delete cursors with `milonga cursor delete --prefix PREFIX`, {enough}")
        }
        Some("directory") => {
            format!("remove objects with `milonga object remove --prefix PREFIX`, {enough}")
        }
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
    let name = last_argument(&cursor.name);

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

/// A name as the end of a command, where it cannot pass for a flag.
fn last_argument(name: &str) -> String {
    let end_of_flags = if name.starts_with('-') { "-- " } else { "" };
    format!("{end_of_flags}{}", quoted(name))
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
            records: mebibytes,
            bytes: mebibytes << 20,
            offloaded_records: 0,
            offloaded_bytes: 0,
            snapshot_bytes: 0,
            trimmed: Position::FIRST,
            retention: None,
            local_retention: None,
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

    /// Regression: the advice named three of them, whose removal was not enough.
    #[test]
    fn small_objects_are_named_together_if_they_fill_the_disk() {
        for (large_mebibytes, expected) in [(100, &["objects", "etcd"][..]), (9_000, &["etcd"])] {
            let mut streams = vec![object("etcd", "etcd", large_mebibytes)];
            streams.extend((0..500).map(|number| object(&number.to_string(), "map", 1)));

            let advice = largest_streams(&streams, CLOSED_DISK);

            let subjects: Vec<_> = advice.iter().map(|issue| issue.subject.as_str()).collect();
            assert_eq!(subjects, expected);
        }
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

    /// Regression: the advised command took the name for a flag.
    #[test]
    fn a_name_with_a_leading_dash_follows_the_end_of_the_flags() {
        let stream = StreamSummary {
            kind: None,
            ..object("-a", "", 1)
        };

        let pass = way_to_pass("--prefix=a");
        let free = way_to_free(&stream, CLOSED_DISK);

        assert!(pass.contains("cursor delete -- '--prefix=a'`"), "{pass}");
        assert!(free.contains("retention --size SIZE -- -a`"), "{free}");
    }
}
