//! Entries of the log as text and JSON, and start positions, for commands and HTTP.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use milonga_admin::history::format_millis;
use milonga_client::{Entry, EntryKind, Log};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, StreamId};
use serde::Serialize;

use crate::failure::{Failure, Outcome};

/// Streams in which the objects keep their own state.
pub(crate) const INTERNAL_STREAMS: [&str; 4] =
    ["directory", "cursors", "keeping", "milonga/leases"];

/// Refuses a user's append to one of [`INTERNAL_STREAMS`].
pub(crate) fn check_not_internal(streams: &[StreamId]) -> Outcome {
    let is_named = |name: &&str| streams.contains(&StreamId::of_name(name));
    match INTERNAL_STREAMS.into_iter().find(is_named) {
        Some(name) => Err(Failure::usage(format!(
            "the stream `{name}` is reserved for Milonga's objects; choose another name"
        ))),
        None => Ok(()),
    }
}

#[derive(Serialize)]
pub(crate) struct PrintedEntry {
    position: u64,
    /// End of a range of trimmed positions.
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<u64>,
    kind: &'static str,
    /// Time of the append, in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    term: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    streams: Option<Vec<String>>,
    /// Known names of the streams.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stream_names: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stamp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<String>,
}

pub(crate) fn kind_name(entry: &Entry) -> &'static str {
    match entry.kind {
        EntryKind::Data { .. } => "data",
        EntryKind::Junk { .. } => "junk",
        EntryKind::Trimmed => "trimmed",
        EntryKind::Unwritten => "unwritten",
        EntryKind::Unknown => "unknown",
    }
}

impl PrintedEntry {
    /// The trimmed positions from `from` up to `until`.
    pub(crate) fn trimmed(from: Position, until: Position) -> Self {
        let entry = Entry {
            position: from,
            kind: EntryKind::Trimmed,
        };
        Self {
            until: Some(until.0),
            ..Self::of(&entry, &BTreeMap::new())
        }
    }

    pub(crate) fn of(entry: &Entry, names: &BTreeMap<StreamId, String>) -> Self {
        let mut printed = Self {
            position: entry.position.0,
            until: None,
            kind: kind_name(entry),
            time: entry.time_ms().map(format_millis),
            term: None,
            streams: None,
            stream_names: vec![],
            stamp: None,
            data: None,
        };
        match &entry.kind {
            EntryKind::Data {
                term,
                stamp,
                streams,
                payload,
                ..
            } => {
                printed.term = Some(term.0);
                printed.stamp = Some(stamp.to_string());
                printed.streams =
                    Some(streams.iter().map(|link| link.stream.to_string()).collect());
                let known = streams.iter().filter_map(|link| names.get(&link.stream));
                printed.stream_names = known.cloned().collect();
                printed.data = Some(STANDARD.encode(payload));
            }
            EntryKind::Junk { term } => printed.term = Some(term.0),
            EntryKind::Trimmed | EntryKind::Unwritten | EntryKind::Unknown => {}
        }
        printed
    }
}

/// Tells whether the entry belongs to the stream, or may have.
pub(crate) fn belongs_to(entry: &Entry, stream: Option<StreamId>) -> bool {
    match (&entry.kind, stream) {
        (_, None) | (EntryKind::Trimmed | EntryKind::Unknown, _) => true,
        (EntryKind::Data { streams, .. }, Some(stream)) => {
            streams.iter().any(|link| link.stream == stream)
        }
        (EntryKind::Junk { .. } | EntryKind::Unwritten, Some(_)) => false,
    }
}

/// Tells whether `entry` is among the first of a stream without a name. It may have got one
/// since names were read.
pub(crate) fn lacks_name(entry: &Entry, names: &BTreeMap<StreamId, String>) -> bool {
    let EntryKind::Data { streams, .. } = &entry.kind else {
        return false;
    };
    streams.iter().any(|link| {
        let is_new =
            matches!(&link.backpointers, Backpointers::Known(last) if last.len() < BACKPOINTERS);
        is_new && !names.contains_key(&link.stream)
    })
}

/// Refuses a position above the end of the log: a follower would only wait there.
pub(crate) async fn check_start(log: &Log, from: Position) -> Outcome<Position> {
    let end = log.end().await?.position;
    if from <= end {
        return Ok(from);
    }
    Err(Failure::conflict(format!(
        "position {from} lies beyond the end {end}; expected a position up to {end}"
    )))
}
