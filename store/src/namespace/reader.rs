//! Reads the committed records of a topic, without a front end or a group.

use std::collections::VecDeque;
use std::ops::Range;

use futures_util::future::try_join_all;
use milonga_wire::Position;

use super::Namespace;
use super::offsets::OffsetChoice;
use crate::topics::open::CONCURRENT_PARTITIONS_MAX;
use crate::topics::partitions::partition_handle::PartitionHandle;
use crate::topics::records::batch::TopicRecord;
use crate::transaction::error::StoreError;
use crate::transaction::records::read_committed;

/// Reads partitions in turns, each up to the end that it had at the last refresh.
pub struct TopicReader<'a> {
    namespace: &'a Namespace,
    topic: (&'a str, Position),
    /// True if it also reads the partitions that the topic gets later.
    reads_all: bool,
    cursors: VecDeque<PartitionCursor>,
}

/// Consecutive records of one partition.
pub struct PartitionRecords {
    /// The number of the partition.
    pub partition: i32,
    /// The offsets before them that were deleted before the reader got there. Usually empty.
    pub missed: Range<u64>,
    /// The records with their offsets; perhaps none.
    pub records: Vec<(i64, TopicRecord)>,
}

struct PartitionCursor {
    number: i32,
    handle: Option<PartitionHandle>,
    unread: Range<u64>,
}

impl<'a> TopicReader<'a> {
    /// Opens the partitions with these `numbers`, or all if there are none.
    ///
    /// # Errors
    /// [`StoreError`], also if the topic or a partition does not exist.
    pub async fn open(
        namespace: &'a Namespace,
        topic: &'a str,
        mut numbers: Vec<i32>,
        from: OffsetChoice,
    ) -> Result<Self, StoreError> {
        numbers.sort_unstable();
        numbers.dedup();
        let entry = namespace.topic_with(topic, &numbers).await?;
        let mut reader = Self {
            namespace,
            topic: (topic, entry.created),
            reads_all: numbers.is_empty(),
            cursors: numbers.into_iter().map(PartitionCursor::new).collect(),
        };
        reader.refresh().await?;

        for cursor in &mut reader.cursors {
            cursor.unread = from.rest_of(cursor.handle.as_ref()).await?;
        }
        Ok(reader)
    }

    /// Moves the ends beyond all that was committed before this call.
    ///
    /// # Errors
    /// [`StoreError`], also if the topic was deleted. The call can be repeated.
    pub async fn refresh(&mut self) -> Result<(), StoreError> {
        let (namespace, topic @ (name, created)) = (self.namespace, self.topic);
        let entry = namespace.same_topic(name, created).await?;
        if self.reads_all {
            let added = (0..entry.partitions).skip(self.cursors.len());
            self.cursors.extend(added.map(PartitionCursor::new));
        }

        for some in self
            .cursors
            .make_contiguous()
            .chunks_mut(CONCURRENT_PARTITIONS_MAX)
        {
            try_join_all(some.iter_mut().map(|it| it.refresh(namespace, topic))).await?;
        }
        Ok(())
    }

    /// Reads about 1 MiB at most. Returns `None` once all partitions are at their ends.
    ///
    /// # Errors
    /// [`StoreError`]. The call can be repeated, and then skips no record.
    pub async fn read_next(&mut self) -> Result<Option<PartitionRecords>, StoreError> {
        let Some(index) = self.cursors.iter().position(|it| !it.unread.is_empty()) else {
            return Ok(None);
        };

        let read = self.cursors[index].read().await?;
        self.cursors.rotate_left(index + 1);
        Ok(Some(read))
    }
}

impl PartitionCursor {
    fn new(number: i32) -> Self {
        Self {
            number,
            handle: None,
            unread: 0..0,
        }
    }

    async fn refresh(
        &mut self,
        namespace: &Namespace,
        topic: (&str, Position),
    ) -> Result<(), StoreError> {
        if self.handle.is_none() {
            self.handle = namespace.load_partition(topic, self.number).await?;
        }
        self.unread.end = OffsetChoice::At(0).rest_of(self.handle.as_ref()).await?.end;
        Ok(())
    }

    async fn read(&mut self) -> Result<PartitionRecords, StoreError> {
        let handle = self
            .handle
            .as_ref()
            .expect("an unused partition has no offsets");
        // Retention or compaction may have freed what an older copy lists.
        let oldest = handle.view.read(|it| it.bounds().0).await?;
        let missed = self.unread.start..oldest.max(self.unread.start);

        let mut next = missed.end;
        let records = read_committed(handle, &mut next, self.unread.end).await?;
        self.unread.start = if records.is_empty() {
            next.max(self.unread.end)
        } else {
            next
        };
        Ok(PartitionRecords {
            partition: self.number,
            missed,
            records,
        })
    }
}
