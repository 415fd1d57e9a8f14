//! Read-only queries about the data in a log: topics, groups, keys, leases, locks and streams, now
//! or at any position, and the timeline of their changes.
//!
//! ```text
//! Explorer ─▶ kafka/, keys/, streams, timeline/ ─▶ Inquiry ─┬▶ Viewer     grants
//!                                      └▶ decode            └▶ CopyCache  states of objects
//! ```
//! - EXPLORE-1 A page, its cursors and its errors have only what the viewer's present grants
//!   allow, also for a past state, and for each change of a transaction. Grants show no value or
//!   record that the front ends no longer return.
//! - EXPLORE-2 A query appends nothing, so it holds no trim back.
//! - EXPLORE-3 A change is shown as applied only if replay, or an index made by replay, says so.
//! - EXPLORE-4 Pages, the reads for a page, and the numbers of copies and loads have limits.

mod api;
mod copies;
mod decode;
mod explorer;
mod inquiry;
mod kafka;
mod keys;
mod names;
mod paging;
mod report;
mod schemas;
mod streams;
#[cfg(test)]
mod tests;
mod text;
mod timeline;
mod users;
mod viewer;

pub use api::error::ExploreError;
pub use api::kafka::{
    Assignment, GroupPage, GroupQuery, GroupRow, GroupsQuery, MemberRow, OffsetRow, PartitionRow,
    RecordHeader, RecordRow, RecordsPage, RecordsQuery, Setting, TopicDetails, TopicPage,
    TopicQuery, TopicRetention, TopicRow, TopicTotals, TopicsQuery, TransactionState,
};
pub use api::keys::{
    KeyPage, KeyQuery, KeyRow, KeysQuery, LeaseQuery, LeaseRow, LeasesQuery, LockClaim, LockRow,
    LocksQuery,
};
pub use api::page::{Blob, DecodedBlob, Order, Page};
pub use api::streams::{SourceRow, SourcesQuery, StreamsQuery};
pub use api::timeline::{
    Change, Event, Outcome, PositionQuery, TargetKind, TimelinePage, TimelineQuery,
};
pub use api::users::{UserRow, UsersPage, UsersQuery};
pub use decode::requests::RequestDecoder;
pub use explorer::Explorer;
pub use report::NamespaceReport;
