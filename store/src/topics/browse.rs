//! Topics and groups for tools that show them. It changes nothing, and checks no grants.

mod batches;
mod catalog;
mod effects;

use milonga_objects::inspect::Inspector;

pub use self::batches::{
    BatchList, BatchRef, BatchState, PartitionInfo, PartitionReader, RecordRef, UnpackedBatch,
    read_batches, share_progress,
};
pub use self::catalog::{
    CatalogReader, GroupInfo, MemberInfo, OffsetInfo, TopicInfo, read_catalog,
};
pub use self::effects::{PRODUCE, committing_producer, feeds_records};
use crate::topics::catalog::Catalog;
use crate::topics::groups::share::partition::SharePartition;
use crate::topics::partitions::partition::Partition;
use crate::topics::transaction_table::TransactionTable;

/// The inspectors of all objects of a namespace.
pub fn inspectors() -> [Inspector; 4] {
    [
        Inspector::of::<Catalog>(),
        Inspector::of::<Partition>(),
        Inspector::of::<SharePartition>(),
        Inspector::of::<TransactionTable>(),
    ]
}
