//! Entries of the log as text and JSON, and start positions, for commands and HTTP.
//!
//! - AUTH-32 No command prints a record or a snapshot of the users, and no client of HTTP reads or
//!   appends one.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use milonga_client::{Entry, EntryKind, Log, Unavailable};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, COMMON_STREAMS, Position, StreamId, USERS_STREAM};
use serde::Serialize;

/// Streams in which the objects keep their own state.
pub const INTERNAL_STREAMS: [&str; 5] = {
    let [directory, cursors, retention, leases] = COMMON_STREAMS;
    [directory, cursors, retention, leases, USERS_STREAM]
};

/// The end of the year 9999, and of the times in RFC 3339. A record may have any time.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// An append named one of [`INTERNAL_STREAMS`]. Nothing was appended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the stream `{0}` is reserved for Milonga's objects; choose another name")]
pub struct ReservedStream(&'static str);

/// The reason why a reader cannot start at a position.
#[derive(Debug, thiserror::Error)]
pub enum StartPositionError {
    /// The log has not reached the position. Choose a lower one.
    #[error("position {from} lies beyond the end {end}; expected a position up to {end}")]
    BeyondEnd {
        /// The position that was asked for.
        from: Position,
        /// The end of the log.
        end: Position,
    },
    /// The end of the log could not be read.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

/// Refuses a user's append to one of [`INTERNAL_STREAMS`].
///
/// # Errors
/// [`ReservedStream`].
pub fn check_not_internal(streams: &[StreamId]) -> Result<(), ReservedStream> {
    let is_named = |name: &&str| streams.contains(&StreamId::of_name(name));
    match INTERNAL_STREAMS.into_iter().find(is_named) {
        Some(name) => Err(ReservedStream(name)),
        None if streams.iter().copied().any(StreamId::is_secret) => {
            Err(ReservedStream(USERS_STREAM))
        }
        None => Ok(()),
    }
}

/// True for a record of the users or of their snapshots (AUTH-32).
pub fn is_secret(entry: &Entry) -> bool {
    streams_of(entry).any(StreamId::is_secret)
}

/// The streams of a record. Other entries have none.
pub fn streams_of(entry: &Entry) -> impl Iterator<Item = StreamId> {
    let links = if let EntryKind::Data { streams, .. } = &entry.kind {
        &streams[..]
    } else {
        &[]
    };
    links.iter().map(|link| link.stream)
}

/// An entry in the form that scripts get as JSON. Its payload is in base64.
#[derive(Serialize)]
pub struct PrintedEntry {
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

/// The word for the kind of `entry`, such as `data` or `junk`.
pub fn kind_name(entry: &Entry) -> &'static str {
    match entry.kind {
        EntryKind::Data { .. } if is_secret(entry) => "secret",
        EntryKind::Data { .. } => "data",
        EntryKind::Withheld { .. } => "withheld",
        EntryKind::Junk { .. } => "junk",
        EntryKind::Trimmed | EntryKind::Collected => "trimmed",
        EntryKind::Unwritten => "unwritten",
        EntryKind::Unknown => "unknown",
    }
}

impl PrintedEntry {
    /// The trimmed positions from `from` up to `until`.
    pub fn trimmed(from: Position, until: Position) -> Self {
        let entry = Entry {
            position: from,
            kind: EntryKind::Trimmed,
        };
        Self {
            until: Some(until.0),
            ..Self::of(&entry, &BTreeMap::new())
        }
    }

    /// Converts `entry`, and names those of its streams that are in `names`.
    pub fn of(entry: &Entry, names: &BTreeMap<StreamId, String>) -> Self {
        let mut printed = Self {
            position: entry.position.0,
            until: None,
            kind: kind_name(entry),
            time: entry.time_ms().map(format_time),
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
                printed.data = (!is_secret(entry)).then(|| STANDARD.encode(payload));
            }
            EntryKind::Junk { term } | EntryKind::Withheld { term, .. } => {
                printed.term = Some(term.0);
            }
            EntryKind::Trimmed
            | EntryKind::Collected
            | EntryKind::Unwritten
            | EntryKind::Unknown => {}
        }
        printed
    }
}

fn format_time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Tells whether the entry belongs to the stream, or may have.
pub fn belongs_to(entry: &Entry, stream: Option<StreamId>) -> bool {
    match (&entry.kind, stream) {
        (_, None) | (EntryKind::Trimmed | EntryKind::Unknown, _) => true,
        (EntryKind::Data { streams, .. } | EntryKind::Withheld { streams, .. }, Some(stream)) => {
            streams.iter().any(|link| link.stream == stream)
        }
        (EntryKind::Junk { .. } | EntryKind::Collected | EntryKind::Unwritten, Some(_)) => false,
    }
}

/// Tells whether `entry` is among the first of a stream without a name. It may have got one
/// since names were read.
pub fn lacks_name(entry: &Entry, names: &BTreeMap<StreamId, String>) -> bool {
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
///
/// # Errors
/// [`StartPositionError`].
pub async fn check_start(log: &Log, from: Position) -> Result<Position, StartPositionError> {
    let end = log.end().await?.position;
    if from <= end {
        return Ok(from);
    }
    Err(StartPositionError::BeyondEnd { from, end })
}
