//! Queries about topics, records and groups, and their pages.

use serde::{Deserialize, Serialize};

use super::page::{Blob, Order, Page};

/// The topics of a namespace, by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TopicsQuery {
    /// The name of the front ends; `kafka` by default.
    pub namespace: Option<String>,
    /// A part of the name.
    pub filter: Option<String>,
    /// Adds [`TopicRow::details`], which loads partitions.
    pub details: bool,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A topic.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct TopicRow {
    /// Its name.
    pub name: String,
    /// The number of its partitions.
    pub partitions: i32,
    /// The position that created it.
    pub created: u64,
    /// The bytes of one copy, a few seconds ago; `None` for a past state.
    pub bytes: Option<u64>,
    /// Its totals and main settings, if the query has asked for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<TopicDetails>,
}

/// The totals and the main settings of a topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
pub struct TopicDetails {
    /// `None` if that takes too many partitions, or one cannot be read.
    pub totals: Option<TopicTotals>,
    /// `None` without the right to see its settings.
    pub retention: Option<TopicRetention>,
    /// The source of a change feed. It needs the same right.
    pub source: Option<String>,
}

/// The sums over the partitions of a topic. The markers of transactions have offsets, too.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
pub struct TopicTotals {
    /// The offsets that are kept, including those that a compaction has emptied.
    pub kept: u64,
    /// The offsets that were ever written.
    pub written: u64,
    /// The bytes of the batches that are kept.
    pub bytes: u64,
}

/// The rules by which a topic deletes records.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
pub struct TopicRetention {
    /// True if it keeps only the newest record of each key.
    pub is_compacted: bool,
    /// The age at which records are deleted, if any.
    pub age_ms: Option<u64>,
    /// The size of a partition beyond which they are deleted, if any.
    pub partition_bytes: Option<u64>,
}

/// One topic, with a page of its partitions.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TopicQuery {
    /// The name of the front ends; `kafka` by default.
    pub namespace: Option<String>,
    /// Its name.
    pub topic: String,
    /// Adds [`TopicRow::details`], which loads partitions.
    pub details: bool,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`TopicQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct TopicPage {
    /// The topic.
    pub topic: TopicRow,
    /// Its settings; `None` without the right to see them.
    pub settings: Option<Vec<Setting>>,
    /// Its partitions.
    pub partitions: Page<PartitionRow>,
}

/// A setting of a topic.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Setting {
    /// Kafka's name for it.
    pub name: String,
    /// The value that applies.
    pub value: String,
    /// True unless the topic was given this value.
    pub is_default: bool,
}

/// A partition.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct PartitionRow {
    /// Its number.
    pub partition: i32,
    /// The offset of the first record that is kept.
    pub start: u64,
    /// The offset of the next record.
    pub end: u64,
    /// The offset below which all transactions have ended.
    pub stable: u64,
    /// The bytes of its batches.
    pub bytes: u64,
}

/// Records of a topic. A cursor needs the same query as the page that it came with.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RecordsQuery {
    /// The name of the front ends; `kafka` by default.
    pub namespace: Option<String>,
    /// The topic.
    pub topic: String,
    /// The only partition to read. Without it, up to 100 at a time are merged by time.
    pub partition: Option<i32>,
    /// The direction.
    pub order: Order,
    /// The first offset to show, in each partition.
    pub offset: Option<u64>,
    /// The time to start from, in milliseconds since 1970.
    pub time_ms: Option<i64>,
    /// Text that the key, the value or a header must contain.
    pub search: Option<String>,
    /// Returns one record, and does not cut it.
    pub whole: bool,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`RecordsQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RecordsPage {
    /// The records. A search may find none on a page, and still have a `next`.
    pub items: Vec<RecordRow>,
    /// The cursor of the next page; `None` after the last one.
    pub next: Option<String>,
    /// The cursor for records that are newer than these. It always reads forward.
    pub tail: String,
    /// The partitions that this page and `tail` cover. `next` goes on to the others.
    pub partitions: std::ops::Range<i32>,
    /// The number of records that were examined.
    pub scanned: u64,
    /// Batches that were skipped, since they are damaged, or too large when decompressed.
    pub unreadable: u64,
}

/// A record of a topic.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RecordRow {
    /// Its partition.
    pub partition: i32,
    /// Its offset. Only in the timeline can it be unknown, or missing.
    pub offset: Option<u64>,
    /// Its position in the log. A compaction moves it.
    pub position: u64,
    /// Its own time, in milliseconds since 1970.
    pub time_ms: i64,
    /// Its key.
    pub key: Option<Blob>,
    /// Its value; `None` for a tombstone.
    pub value: Option<Blob>,
    /// Its first headers.
    pub headers: Vec<RecordHeader>,
    /// The number of all its headers.
    pub header_count: usize,
    /// The compression of its batch, such as `none` or `zstd`.
    pub compression: &'static str,
    /// The state of its producer's transaction, if it has one.
    pub transaction: Option<TransactionState>,
}

/// A header of a record.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RecordHeader {
    /// Its name.
    pub name: Blob,
    /// Its value.
    pub value: Option<Blob>,
}

/// The state of a Kafka transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionState {
    /// It has not ended.
    Open,
    /// Its records count.
    Committed,
    /// Consumers of committed records skip its records.
    Aborted,
    /// The state was not looked up, or the record is deleted.
    Unknown,
}

/// The groups of a namespace, by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GroupsQuery {
    /// The name of the front ends; `kafka` by default.
    pub namespace: Option<String>,
    /// A part of the name.
    pub filter: Option<String>,
    /// A topic in which they must have an offset, or a partition.
    pub topic: Option<String>,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A group, as the log has it. A classic group's rebalance shows once it has ended.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct GroupRow {
    /// Its name.
    pub name: String,
    /// `classic`, `consumer` or `share`.
    pub kind: &'static str,
    /// Kafka's name for its state, such as `Stable`.
    pub state: &'static str,
    /// Its epoch or generation.
    pub epoch: i32,
    /// The number of its members.
    pub members: usize,
    /// Its lag in the viewer's topics; `None` if it has none, or that takes too many partitions.
    pub lag: Option<u64>,
}

/// One group, with a page of its offsets and one of its members.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct GroupQuery {
    /// The name of the front ends; `kafka` by default.
    pub namespace: Option<String>,
    /// Its name.
    pub group: String,
    /// The `next` of the previous page of members.
    pub member_cursor: Option<String>,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`GroupQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct GroupPage {
    /// The group.
    pub group: GroupRow,
    /// Its members.
    pub members: Page<MemberRow>,
    /// Its offsets.
    pub offsets: Page<OffsetRow>,
}

/// A member of a group.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct MemberRow {
    /// Its id.
    pub id: String,
    /// The id of a static member.
    pub instance: Option<String>,
    /// The id of its client.
    pub client: String,
    /// The address of its client.
    pub host: String,
    /// Its first partitions.
    pub assignment: Vec<Assignment>,
    /// The number of all its partitions.
    pub assigned: usize,
}

/// Partitions of one topic.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Assignment {
    /// The topic.
    pub topic: String,
    /// Their numbers.
    pub partitions: Vec<i32>,
}

/// The progress of a group in a partition.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct OffsetRow {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The committed offset, or a share group's start offset.
    pub offset: Option<i64>,
    /// The offset of the partition's next record.
    pub end: u64,
    /// The offsets that the group has yet to consume. Before its first commit, all that are kept.
    pub lag: Option<u64>,
}
