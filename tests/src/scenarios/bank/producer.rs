//! A transactional producer of Kafka that writes keys through a feed, by the updates that a front
//! end makes for it. Tellers share a few transactional ids, so they take each other's place in the
//! middle of a transaction, as after a rebalance.

use milonga_objects::{Transaction, View};
use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::key_writes::{BatchSequence, KeyWrites};
use milonga_store::topics::partitions::partition::PartitionUpdate;
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::{BatchHeader, of_records};
use milonga_store::topics::transaction_table::{
    ProducerName, StagedBatch, TransactionTable, TransactionUpdate, part_of,
};
use milonga_store::transaction::Transactor;
use milonga_store::{DEFAULT_NAMESPACE, StoreError, TopicRecord};

use super::books::BankBooks;

const TRANSACTIONAL_IDS: u64 = 2;

pub(super) struct FeedProducer {
    books: BankBooks,
    table: View<TransactionTable>,
    id: String,
    name: ProducerName,
}

impl FeedProducer {
    /// Fences the last producer of some id, and begins a transaction.
    pub(super) async fn begin(books: BankBooks) -> Result<Self, StoreError> {
        let objects = books.catalog.objects();
        let random = &objects.log().host().random;
        let table = format!("{DEFAULT_NAMESPACE}/transactions");
        let producer = Self {
            table: objects.open_under(books.catalog.stream(), &table).await?,
            id: random.below(TRANSACTIONAL_IDS).to_string(),
            name: ProducerName::first((random.next() >> 1).cast_signed()),
            books,
        };

        let Self {
            table, id, name, ..
        } = &producer;
        let begin = TransactionUpdate::Begin {
            id: id.clone(),
            producer: *name,
            timeout_ms: 1,
            before: None,
        };
        let extend = TransactionUpdate::Extend {
            id: id.clone(),
            producer: *name,
            partitions: vec![feed()],
            group: None,
            newest_topic: None,
            time_ms: 0,
        };
        let begun = table.objects().transact(|write| {
            let markers =
                write.read_part(table, part_of(id), |all| all.get(id)?.markers_after(&begin))?;
            write.update(table, &begin);
            if let Some(markers) = markers {
                write.update(table, &markers.finish(id));
            }
            write.update(table, &extend);
            Ok::<_, StoreError>(())
        });
        begun.await?;
        Ok(producer)
    }

    /// Stages the write of a key. A fenced producer hears of that only at its commit.
    pub(super) async fn send(&self, sequence: i32, record: TopicRecord) -> Result<(), StoreError> {
        let sent = of_records(&[record]);
        let header = BatchHeader::of_sequence(self.name.id, 0, sequence, 1);

        let batch = StagedBatch {
            producer: self.name,
            partition: feed(),
            sequence: BatchSequence::of(&header, self.table.stream(), SendOrder::Unknown)
                .expect("it has a producer"),
            writes: KeyWrites::decode(&sent, "/")
                .expect("the key is valid")
                .remove(0),
        };
        let id = self.id.clone();
        let _ = self
            .table
            .update(&TransactionUpdate::Stage { id, batch })
            .await?;
        Ok(())
    }

    /// Commits the staged keys. `record` takes the place of a marker in the decision. Returns false
    /// if the producer was fenced.
    pub(super) async fn commit(
        &self,
        server: &Transactor,
        record: TopicRecord,
    ) -> Result<bool, StoreError> {
        let Self {
            books,
            table,
            id,
            name,
        } = self;
        let append = PartitionUpdate::Append {
            batch: of_records(&[record]),
            order: SendOrder::Unknown,
        };
        let end = TransactionUpdate::End {
            id: id.clone(),
            committed: true,
            next: None,
        };

        let decide = |write: &mut Transaction<'_>| {
            let staged =
                |all: &TransactionTable| all.of(id, *name).ok().and(all.staged(id)).cloned();
            let Some(writes) = write.read_part(table, part_of(id), staged)? else {
                return Ok(false);
            };

            write.update(table, &end);
            write.update(&books.partitions[0], &append);
            server
                .write_keys(write, &books.keyspace, &writes)
                .map(|()| true)
        };
        let decision = table.objects().transaction().publish_in_background();
        Ok(decision.run(decide).await?.value)
    }
}

fn feed() -> PartitionName {
    ("feed".to_owned(), 0)
}
