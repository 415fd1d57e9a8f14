//! Finds the schema that a key or a value names, and the integers of its framing. Pure.
//!
//! ```text
//! prefix    0, an id of 4 bytes, the data
//! header    `__key_schema_id` or `__value_schema_id`: 1, a GUID of 16 bytes
//! ```
//! For Protobuf, the path of the message follows the id or the GUID.

use std::fmt;

/// One of the two parts of a record that may have a schema.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RecordPart {
    /// The key.
    Key,
    /// The value.
    Value,
}

/// The name of a schema in a registry.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum SchemaId {
    /// The number that the registry has given it.
    Number(u32),
    /// Its globally unique id.
    Guid(u128),
}

/// A key or a value that names a schema.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FramedPart {
    /// The schema.
    pub schema: SchemaId,
    /// The subject under which producers register it by default, such as `orders-value`.
    pub(crate) subject: String,
    /// The bytes after the id in a header; `None` for a prefix.
    pub(crate) header_rest: Option<Vec<u8>>,
    /// The bytes after any prefix; `None` if they are too many.
    pub(crate) data: Option<Vec<u8>>,
}

impl FramedPart {
    /// Returns `None` if neither the record's `headers` nor the part's `bytes` name a schema. As in
    /// Confluent's clients, the last header wins. A part above `bytes_max` will not be decoded.
    pub fn find<'a>(
        topic: &str,
        part: RecordPart,
        bytes: &[u8],
        headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
        bytes_max: usize,
    ) -> Option<Self> {
        let (wanted, suffix): (&[u8], _) = match part {
            RecordPart::Key => (b"__key_schema_id", "key"),
            RecordPart::Value => (b"__value_schema_id", "value"),
        };
        let header = headers.filter(|(name, _)| *name == wanted).last();

        let (schema, header_rest, data) = match header.and_then(|(_, value)| split_id(value)) {
            Some((schema, rest)) => (schema, Some(rest), bytes),
            None if bytes.first() == Some(&0) => {
                let (schema, data) = split_id(bytes)?;
                (schema, None, data)
            }
            None => return None,
        };

        let fits = data.len() + header_rest.map_or(0, <[u8]>::len) <= bytes_max;
        Some(Self {
            schema,
            subject: format!("{topic}-{suffix}"),
            header_rest: header_rest.filter(|_| fits).map(<[u8]>::to_vec),
            data: fits.then(|| data.to_vec()),
        })
    }
}

/// All that finds a schema. Each context of a registry counts its ids from 1, and the registry
/// tells the context by the subject.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct SchemaKey {
    pub(crate) id: SchemaId,
    pub(crate) subject: String,
}

impl FramedPart {
    pub(crate) fn key(&self) -> SchemaKey {
        SchemaKey {
            id: self.schema,
            subject: self.subject.clone(),
        }
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(out),
            Self::Guid(guid) => {
                let hex = format!("{guid:032x}");
                let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|it| &hex[it]);
                out.write_str(&groups.join("-"))
            }
        }
    }
}

fn split_id(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (0, rest) => {
            let (number, rest) = rest.split_first_chunk()?;
            let number = u32::from_be_bytes(*number);
            // Registries count from 1, and small integers of eight bytes begin with five zeros.
            (number > 0).then_some((SchemaId::Number(number), rest))
        }
        (1, rest) => {
            let (guid, rest) = rest.split_first_chunk()?;
            Some((SchemaId::Guid(u128::from_be_bytes(*guid)), rest))
        }
        _ => None,
    }
}

/// Takes a zigzag varint, as Avro and the paths of messages have them.
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}
