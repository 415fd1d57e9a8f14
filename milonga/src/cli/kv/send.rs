//! The step `send` of a transaction, which appends a record to a Kafka topic.

use bytes::Bytes;
use milonga_client::Unavailable;
use milonga_objects::{Objects, PlayError, Transaction};
use milonga_store::{DEFAULT_NAMESPACE, SendError, Topic, TopicRecord};

use crate::failure::{Failure, Outcome};

/// A topic of the default namespace that accepts records from transactions.
pub(super) struct SendTarget(Topic);

impl SendTarget {
    pub(super) async fn open(objects: &Objects, name: &str) -> Outcome<Self> {
        let topic = Topic::open(objects, DEFAULT_NAMESPACE, name)
            .await?
            .ok_or_else(|| {
                let text =
                    format!("there is no topic `{name}`; create it with `milonga topic create`");
                Failure::not_found(text)
            })?;
        if topic.is_change_feed() {
            let refused = SendError::ChangeFeed(name.to_owned());
            return Err(Failure::conflict(refused));
        }
        Ok(Self(topic))
    }

    pub(super) fn name(&self) -> &str {
        self.0.name()
    }

    pub(super) fn send(
        &self,
        txn: &mut Transaction<'_>,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), PlayError> {
        let record = TopicRecord::new(key, value);
        self.0.send(txn, &record).map_err(|error| match error {
            SendError::Play(error) => error,
            other => PlayError::Unavailable(Unavailable::Protocol(other.to_string())),
        })
    }
}
