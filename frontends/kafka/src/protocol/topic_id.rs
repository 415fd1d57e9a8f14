//! The fields in which newer requests name a topic by its id. Pure.
//!
//! Source: KIP-516.

use milonga_store::topics::names::{TopicId, TopicKey, TopicPartitions};
use milonga_store::topics::records::codec::{Malformed, Reader, Writer};

use crate::protocol::schema::Field;

impl Field for TopicId {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        Ok(Self(from.i64()?, from.i64()?))
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.i64(self.0);
        to.i64(self.1);
    }
}

/// Like [`TopicPartitions`], in a message that has ids in place of names from version `IDS_SINCE`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct KeyedPartitions<P, const IDS_SINCE: i16> {
    pub(crate) topic: TopicKey,
    pub(crate) partitions: Vec<P>,
}

impl<P: Field, const IDS_SINCE: i16> Field for KeyedPartitions<P, IDS_SINCE> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        if version < IDS_SINCE {
            let TopicPartitions { name, partitions } = TopicPartitions::read(from, version)?;
            let topic = TopicKey::Name(name);
            return Ok(Self { topic, partitions });
        }
        let topic = TopicKey::Id(TopicId::read(from, version)?);
        let partitions = Vec::read(from, version)?;
        from.end()?;
        Ok(Self { topic, partitions })
    }

    fn write(&self, to: &mut Writer, version: i16) {
        let is_id = matches!(self.topic, TopicKey::Id(_));
        assert_eq!(is_id, version >= IDS_SINCE, "the version decides the key");
        match &self.topic {
            TopicKey::Name(name) => to.string(name),
            TopicKey::Id(id) => id.write(to, version),
        }
        self.partitions.write(to, version);
        to.end();
    }
}
