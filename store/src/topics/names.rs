//! The ways in which clients name topics and partitions. Pure.
//!
//! Source: KIP-516 for ids.

use serde::{Deserialize, Serialize};

use crate::topics::records::codec::{Malformed, Reader};

/// Bytes of a topic's name in a message, as in Kafka. Each partition gets a copy of the name.
const TOPIC_BYTES_MAX: usize = 249;

/// The id of a topic. A later topic of the same name has another one. The default, all zeros,
/// stands for no id in messages.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct TopicId(pub i64, pub i64);

/// A topic as a client has named it. The response must name it in the same way.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum TopicKey {
    /// The topic that has this name now.
    Name(String),
    /// The topic with this id, and no later one of its name.
    Id(TopicId),
}

impl From<String> for TopicKey {
    fn from(name: String) -> Self {
        Self::Name(name)
    }
}

/// A topic with an entry for each of some partitions. Most messages about partitions list them so.
#[derive(Clone, Debug, PartialEq)]
pub struct TopicPartitions<P> {
    /// The name of the topic.
    pub name: String,
    /// An entry for each of the partitions.
    pub partitions: Vec<P>,
}

/// Entries for partitions, by topic.
pub type ByTopic<P> = Vec<TopicPartitions<P>>;

/// Reads the name of a [`TopicPartitions`].
///
/// # Errors
/// [`Malformed`] unless it is a string of at most 249 bytes.
pub fn read_topic_name(from: &mut Reader) -> Result<String, Malformed> {
    let name = from.string()?;
    if name.len() > TOPIC_BYTES_MAX {
        return Err(Malformed("the name of a topic has more than 249 bytes"));
    }
    Ok(name)
}
