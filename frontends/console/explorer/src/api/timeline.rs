//! Queries about the log's positions, and their pages.

use serde::{Deserialize, Serialize};

use super::kafka::RecordRow;
use super::page::{Blob, Order};

/// Decoded positions of the log. Those of which the viewer may see nothing are left out.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TimelineQuery {
    /// The direction.
    pub order: Order,
    /// The first position to show.
    pub from: Option<u64>,
    /// The time to start from, in milliseconds since 1970.
    pub time_ms: Option<u64>,
    /// The revision of `keyspace` to start from.
    pub revision: Option<i64>,
    /// The keyspace of etcd that has `revision`; `etcd` by default.
    pub keyspace: Option<String>,
    /// Lists only events that change a key with this prefix, or concern `topic` or `group`. They
    /// keep their other changes.
    pub prefix: Option<String>,
    /// The name of a topic, in any namespace. See `prefix`.
    pub topic: Option<String>,
    /// The name of a group, in any namespace. See `prefix`.
    pub group: Option<String>,
    /// Also shows heartbeats, renewals, snapshots, junk and the like.
    pub housekeeping: bool,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`TimelineQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct TimelinePage {
    /// The events. A page may have none, and still have a `next`.
    pub items: Vec<Event>,
    /// The cursor of the next page; `None` after the last one.
    pub next: Option<String>,
    /// The cursor for events that are newer than these. It always reads forward, and repeats those
    /// behind a hole that the explorer may not fill.
    pub tail: String,
    /// True if this page has passed trimmed positions. `None` for a viewer with limited grants,
    /// since their streams are no longer known.
    pub has_trimmed: Option<bool>,
    /// The position below which the whole log is trimmed.
    pub start: u64,
    /// The end of the log.
    pub end: u64,
}

/// One position, with more of its changes than the timeline shows.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct PositionQuery {
    /// The position.
    pub position: u64,
    /// The number of changes to leave out at the beginning.
    pub skip: usize,
    /// Returns one change, and does not cut it.
    pub whole: bool,
}

/// The meaning of a position.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Event {
    /// The position.
    pub position: u64,
    /// The time of its append, in milliseconds since 1970.
    pub time_ms: Option<u64>,
    /// The term in which it was written.
    pub term: Option<u64>,
    /// `record`, `update`, `transaction`, `snapshot`, `junk`, `secret` and so on.
    pub kind: &'static str,
    /// The outcome as a whole. A change of a committed transaction may still have no effect.
    pub outcome: Outcome,
    /// The reason for an outcome other than [`Outcome::Applied`].
    pub reason: Option<String>,
    /// True if it changes nothing that applications see.
    pub is_housekeeping: bool,
    /// The first of the changes that the viewer may see.
    pub changes: Vec<Change>,
    /// True if there are further ones: see [`PositionQuery::skip`].
    pub has_more: bool,
}

/// The effect of a record, or of one of its changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It took place.
    Applied,
    /// Its transaction did not take place.
    Aborted,
    /// It changed nothing: a condition failed, or it was refused.
    Rejected,
    /// It succeeded, but had nothing to change, such as etcd's deletion of a missing key.
    Unchanged,
    /// It repeats an earlier one, and changed nothing.
    Duplicate,
    /// It was requested, and its effect was not or cannot be determined.
    Unknown,
}

/// One change. `action`, `target`, `value` and `detail` make a line of text.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Change {
    /// The keyspace, namespace, object or stream.
    pub object: String,
    /// `etcd`, `kafka`, `stream`, or the kind of a native object, such as `map`.
    pub kind: String,
    /// A verb, such as `put`, `delete`, `produce` or `commit offset`.
    pub action: &'static str,
    /// The meaning of `target`.
    pub target_kind: Option<TargetKind>,
    /// The key, or the name of a topic, a group and so on.
    pub target: Option<Blob>,
    /// The new value, or the payload.
    pub value: Option<Blob>,
    /// The value before, if it is known.
    pub previous: Option<Blob>,
    /// The record that a topic got.
    pub record: Option<RecordRow>,
    /// For the commit of a Kafka transaction, its first records in this partition.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub committed: Vec<RecordRow>,
    /// Further facts, such as `revision 7`.
    pub detail: Option<String>,
    /// Its effect.
    pub outcome: Outcome,
}

/// The kind of thing that a [`Change`] is about.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetKind {
    /// A key of a keyspace or a map.
    Key,
    /// The id of a lease.
    Lease,
    /// A topic.
    Topic,
    /// A group.
    Group,
    /// The id of a transactional producer.
    TransactionalId,
    /// A named object.
    Object,
}
