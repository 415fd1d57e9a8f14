//! Kafka's topics, for commands other than `milonga kafka`. In a build without that front end,
//! `without_topics.rs` takes the place of this file.

use bytes::Bytes;
use milonga_client::Unavailable;
use milonga_objects::{Objects, PlayError, Transaction};
pub(crate) use milonga_store::topics::namespace_admin;
use milonga_store::{SendError, Topic, TopicRecord};

use crate::failure::{Failure, Outcome};

/// Default namespace of topics.
pub(super) const TOPICS: &str = "kafka";

/// A topic of the default namespace that accepts records from transactions.
pub(crate) struct SendTarget(Topic);

impl SendTarget {
    pub(crate) async fn open(objects: &Objects, name: &str) -> Outcome<Self> {
        let topic = Topic::open(objects, TOPICS, name).await?.ok_or_else(|| {
            let text = format!("there is no topic `{name}`; create it with a Kafka client");
            Failure::not_found(text)
        })?;
        if topic.is_change_feed() {
            let refused = SendError::ChangeFeed(name.to_owned());
            return Err(Failure::conflict(refused));
        }
        Ok(Self(topic))
    }

    pub(crate) fn send(
        &self,
        txn: &mut Transaction<'_>,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), PlayError> {
        let record = TopicRecord::new(key, value);
        self.0.send(txn, &record).map_err(|error| match error {
            SendError::Play(error) => error,
            SendError::Deleted(_) | SendError::ChangeFeed(_) => {
                let why = error.to_string();
                PlayError::Unavailable(Unavailable::Protocol(why))
            }
        })
    }
}
