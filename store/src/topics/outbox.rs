//! Topics for programs that keep their state in objects: a change and its event record are one
//! transaction.

use milonga_objects::{Objects, OpenError, PlayError, Transaction, View};
use milonga_wire::Position;

use crate::topics::catalog::Catalog;
use crate::topics::config::settings::CHANGES;
use crate::topics::namespace_admin;
use crate::topics::open::open_partition;
use crate::topics::partitions::partition::{Partition, PartitionUpdate};
use crate::topics::partitions::producers::SendOrder;
use crate::topics::records::batch::{TopicRecord, of_records};
use crate::topics::records::partitioner::partition_of;

/// A topic that transactions write to. Consumers get its records from any front end.
///
/// ```no_run
/// # async fn sell(objects: milonga_objects::Objects) -> Result<(), Box<dyn std::error::Error>> {
/// use milonga_store::{Topic, TopicRecord};
/// use milonga_objects::Map;
///
/// let stock = Map::open(&objects, "stock").await?;
/// let sales = Topic::open(&objects, "kafka", "sales").await?.ok_or("there is no such topic")?;
/// let sold = objects.transact(|txn| {
///     txn.put(&stock, "shoes", "6");
///     sales.send(txn, &TopicRecord::new("shoes", "sold one"))
/// });
/// sold.await?;
/// # Ok(())
/// # }
/// ```
pub struct Topic {
    catalog: View<Catalog>,
    name: String,
    created: Position,
    partitions: Vec<View<Partition>>,
}

/// Reason why a record cannot be appended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The topic was deleted. Open it again if there is a new one.
    #[error("the topic `{0}` was deleted")]
    Deleted(String),
    /// The topic is a change feed, and has no other records.
    #[error("the topic `{0}` is a change feed, and accepts no other records")]
    ChangeFeed(String),
    /// The list of topics cannot be read.
    #[error(transparent)]
    Play(#[from] PlayError),
}

impl Topic {
    /// Opens a topic of a namespace; `None` if there is none. Partitions that it gets later are not
    /// written to.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(
        objects: &Objects,
        namespace: &str,
        topic: &str,
    ) -> Result<Option<Self>, OpenError> {
        // To decide a commit whose front end has died.
        namespace_admin::register(objects);
        let Some(catalog) = objects.find::<Catalog>(namespace).await? else {
            return Ok(None);
        };
        let find = |catalog: &Catalog| catalog.topics.get(topic).cloned();
        let Some(found) = catalog.read(find).await? else {
            return Ok(None);
        };

        let mut partitions = vec![];
        for number in 0..found.partitions {
            partitions
                .push(open_partition(&catalog, namespace, topic, number, found.created).await?);
        }
        Ok(Some(Self {
            catalog,
            name: topic.to_owned(),
            created: found.created,
            partitions,
        }))
    }

    /// The name of the topic.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// True if the topic is a change feed, and accepts no other records.
    pub fn is_change_feed(&self) -> bool {
        self.catalog.read_stale(|catalog| {
            let topic = catalog.topics.get(&self.name);
            topic.is_some_and(|topic| topic.settings.contains_key(CHANGES))
        })
    }

    /// Appends a record if the transaction commits. Its key decides the partition, as with Kafka's
    /// Java client. A record without a time gets that of this machine.
    ///
    /// # Errors
    /// [`SendError`]. The body of the transaction returns it.
    pub fn send(
        &self,
        transaction: &mut Transaction<'_>,
        record: &TopicRecord,
    ) -> Result<(), SendError> {
        let find = |catalog: &Catalog| {
            let topic = catalog.topics.get(&self.name);
            topic.map(|topic| (topic.created, topic.settings.contains_key(CHANGES)))
        };
        match transaction.peek(&self.catalog, find)? {
            Some((created, false)) if created == self.created => {}
            Some((created, true)) if created == self.created => {
                return Err(SendError::ChangeFeed(self.name.clone()));
            }
            Some(_) | None => return Err(SendError::Deleted(self.name.clone())),
        }

        let mut record = record.clone();
        if record.time_ms == 0 {
            record.time_ms = self.catalog.log().host().clock.wall_ms().cast_signed();
        }

        let partition = &self.partitions[partition_of(&record, self.partitions.len())];
        let batch = of_records(&[record]);
        transaction.update(
            partition,
            &PartitionUpdate::Append {
                batch,
                order: SendOrder::Unknown,
            },
        );
        Ok(())
    }
}
