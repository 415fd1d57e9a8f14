//! The metadata and the assignments of classic consumers. Their groups store them as bytes. Pure.
//!
//! Source: KIP-429 for owned partitions, KIP-792 for the generation, KIP-881 for the rack.

use bytes::Bytes;

use crate::topics::names::{ByTopic, TopicPartitions, read_topic_name};
use crate::topics::records::codec::{Malformed, Reader, Writer};

/// The fields with which every version of a consumer's metadata begins.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerSubscription {
    /// The version of the encoding.
    pub version: i16,
    /// The topics that the consumer subscribes to.
    pub topics: Vec<String>,
}

/// All of a consumer's metadata, of which [`ConsumerSubscription`] is the beginning.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsumerMetadata {
    /// The version of the encoding.
    pub version: i16,
    /// The topics that the consumer subscribes to.
    pub topics: Vec<String>,
    /// Data that only the clients' assignor understands.
    pub user_data: Bytes,
    /// The partitions that a cooperative consumer keeps during the rebalance; from version 1 on.
    pub owned: ByTopic<i32>,
    /// The generation in which it got those; -1 before version 2.
    pub generation: i32,
    /// Its rack; from version 3 on.
    pub rack: Option<String>,
}

/// The assignment of a consumer, which is alike in all versions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerAssignment {
    /// The version of the encoding.
    pub version: i16,
    /// The numbers of the consumer's partitions, by topic.
    pub partitions: ByTopic<i32>,
    /// Data that only the clients' assignor understands.
    pub user_data: Bytes,
}

impl ConsumerSubscription {
    /// Reads the beginning of a consumer's metadata.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes are not the metadata of a consumer.
    pub fn parse(metadata: Bytes) -> Result<Self, Malformed> {
        Self::read(&mut Reader::new(metadata))
    }

    fn read(from: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self {
            version: from.i16()?,
            topics: from.array(Reader::string)?,
        })
    }
}

impl ConsumerMetadata {
    /// Reads the known fields: later versions only add some at the end.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes are not the metadata of a consumer.
    pub fn parse(metadata: Bytes) -> Result<Self, Malformed> {
        let from = &mut Reader::new(metadata);
        let ConsumerSubscription { version, topics } = ConsumerSubscription::read(from)?;
        Ok(Self {
            version,
            topics,
            user_data: from.bytes()?,
            owned: if version >= 1 {
                read_partitions(from)?
            } else {
                vec![]
            },
            generation: if version >= 2 { from.i32()? } else { -1 },
            rack: if version >= 3 {
                from.nullable_string()?
            } else {
                None
            },
        })
    }
}

impl ConsumerAssignment {
    /// Reads an assignment. A member that its leader has left out has no bytes, and no partitions.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes are not the assignment of a consumer.
    pub fn parse(assignment: Bytes) -> Result<Self, Malformed> {
        if assignment.is_empty() {
            return Ok(Self::default());
        }

        let from = &mut Reader::new(assignment);
        Ok(Self {
            version: from.i16()?,
            partitions: read_partitions(from)?,
            user_data: from.bytes()?,
        })
    }

    /// The bytes that the consumer gets.
    pub fn encode(&self) -> Bytes {
        let mut to = Writer::default();
        to.i16(self.version);
        to.array(&self.partitions, |to, topic| {
            to.string(&topic.name);
            to.array(&topic.partitions, |to, number| to.i32(*number));
        });
        to.bytes(&self.user_data);
        to.finish()
    }
}

fn read_partitions(from: &mut Reader) -> Result<ByTopic<i32>, Malformed> {
    from.array(|from| {
        Ok(TopicPartitions {
            name: read_topic_name(from)?,
            partitions: from.array(Reader::i32)?,
        })
    })
}
