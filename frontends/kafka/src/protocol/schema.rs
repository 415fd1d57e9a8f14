//! The notation in which messages are declared, and the encoding of each type of field. Pure.
//!
//! ```text
//! messages! {
//!     struct FetchPartition {
//!         partition: i32,                       // in all versions
//!         #[versions(9..)]
//!         current_leader_epoch: i32 = -1,       // other versions read as -1, and do not write it
//!         #[versions(18.., tag = 1)]
//!         high_watermark: i64 = i64::MAX,       // a tagged field: absent if it has the default
//!     }
//! }
//! ```
//! The result is a plain struct. Fields are encoded in their order, so tags must ascend. Without
//! `=`, the default is that of the type. An `Option` may be null. Unknown tags are skipped.
//!
//! Source: Kafka's documentation, "Protocol Primitive Types"; KIP-482 for tagged fields.

use std::fmt::Debug;

use bytes::Bytes;
use milonga_store::topics::names::{TopicPartitions, read_topic_name};
use milonga_store::topics::records::codec::{Malformed, Reader, Writer};

/// A message, or the value of one of its fields.
pub(crate) trait Field: Sized + Debug + PartialEq {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed>;

    fn write(&self, to: &mut Writer, version: i16);
}

/// Declares structs that implement [`Field`]. The header of this file shows the notation.
macro_rules! messages {
    ($(
        $(#[doc = $doc:literal])*
        struct $name:ident {$(
            $(#[doc = $field_doc:literal])*
            $(#[versions($versions:pat $(, tag = $tag:literal)?)])?
            $field:ident: $type:ty $(= $default:expr)?,
        )*}
    )*) => {$(
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq)]
        #[allow(clippy::struct_field_names, reason = "the names are Kafka's")]
        pub(crate) struct $name {
            $($(#[doc = $field_doc])* pub(crate) $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: messages!(@default $type $(, $default)?),)* }
            }
        }

        #[allow(unused_mut, unused_variables, reason = "not all have fields, or tagged ones")]
        impl $crate::protocol::schema::Field for $name {
            fn read(
                from: &mut milonga_store::topics::records::codec::Reader,
                version: i16,
            ) -> Result<Self, milonga_store::topics::records::codec::Malformed> {
                let mut message = Self::default();
                $(if messages!(@is_inline version $(, $versions $(, $tag)?)?) {
                    message.$field = <$type>::read(from, version)?;
                })*
                from.tagged_fields(&mut |tag, from| {
                    $($($(if tag == $tag && matches!(version, $versions) {
                        message.$field = <$type>::read(from, version)?;
                    })?)?)*
                    Ok(())
                })?;
                Ok(message)
            }

            fn write(&self, to: &mut milonga_store::topics::records::codec::Writer, version: i16) {
                $(if messages!(@is_inline version $(, $versions $(, $tag)?)?) {
                    self.$field.write(to, version);
                })*
                let mut tagged = Vec::new();
                $($($(if matches!(version, $versions) && self.$field != Self::default().$field {
                    let mut value = milonga_store::topics::records::codec::Writer::new(true);
                    self.$field.write(&mut value, version);
                    tagged.push(($tag, value.finish()));
                })?)?)*
                to.tagged_fields(&tagged);
            }
        }

        // `for` defers the bounds, so that only the fields of requests need a shape.
        #[cfg(test)]
        #[allow(unused_mut, unused_variables, reason = "not all have fields")]
        impl $crate::protocol::testing::HasShape for $name
        where
            $(for<'a> $type: $crate::protocol::testing::HasShape,)*
        {
            fn shape(version: i16) -> $crate::protocol::testing::Shape {
                let mut fields = Vec::new();
                $(if messages!(@is_inline version $(, $versions $(, $tag)?)?) {
                    fields.push((stringify!($field), <$type>::shape(version)));
                })*
                $crate::protocol::testing::Shape::Struct(fields)
            }
        }
    )*};
    (@default $type:ty) => { <$type>::default() };
    (@default $type:ty, $default:expr) => { $default };
    (@is_inline $version:ident) => { true };
    (@is_inline $version:ident, $versions:pat) => { matches!($version, $versions) };
    (@is_inline $version:ident, $versions:pat, $tag:literal) => { false };
}
pub(crate) use messages;

/// A fact that the version of a request implies. It takes no bytes, and is true in the versions of
/// its field, so that handlers need not compare versions.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Implied(bool);

impl Implied {
    pub(crate) fn holds(self) -> bool {
        self.0
    }
}

impl Field for Implied {
    fn read(_: &mut Reader, _: i16) -> Result<Self, Malformed> {
        Ok(Self(true))
    }

    fn write(&self, _: &mut Writer, _: i16) {}
}

impl<P: Field> Field for TopicPartitions<P> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        let name = read_topic_name(from)?;
        let partitions = Vec::read(from, version)?;
        from.end()?;
        Ok(Self { name, partitions })
    }

    fn write(&self, to: &mut Writer, version: i16) {
        to.string(&self.name);
        self.partitions.write(to, version);
        to.end();
    }
}

/// Bytes that share the memory of their request, and keep all of it alive. Null reads as empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SharedBytes(pub(crate) Bytes);

impl Field for SharedBytes {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        from.bytes().map(Self)
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.bytes(&self.0);
    }
}

/// Bytes in several parts, of which a response copies only the small ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ByteParts(pub(crate) Vec<Bytes>);

impl Field for ByteParts {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        Ok(Self(vec![from.bytes()?]))
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.parts(&self.0);
    }
}

/// Implements [`Field`] with the methods of [`Reader`] and [`Writer`] that have the type's name.
macro_rules! primitives {
    ($($type:ident),*) => {$(
        impl Field for $type {
            fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
                from.$type()
            }

            fn write(&self, to: &mut Writer, _: i16) {
                to.$type(*self);
            }
        }
    )*};
}
primitives!(bool, i8, i16, i32, i64);

impl Field for f64 {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        Ok(Self::from_bits(from.i64()?.cast_unsigned()))
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.i64(self.to_bits().cast_signed());
    }
}

impl Field for String {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        from.string()
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.string(self);
    }
}

impl Field for Option<String> {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        from.nullable_string()
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.nullable_string(self.as_deref());
    }
}

/// Bytes are copied, so that a member of a group can keep them without the rest of their request.
/// Null reads as empty.
impl Field for Bytes {
    fn read(from: &mut Reader, _: i16) -> Result<Self, Malformed> {
        Ok(Self::copy_from_slice(&from.bytes()?))
    }

    fn write(&self, to: &mut Writer, _: i16) {
        to.bytes(self);
    }
}

/// Null reads as empty.
impl<T: Field> Field for Vec<T> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        from.array(|from| T::read(from, version))
    }

    fn write(&self, to: &mut Writer, version: i16) {
        to.array(self, |to, element| element.write(to, version));
    }
}

impl<T: Field> Field for Option<Vec<T>> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        from.nullable_array(|from| T::read(from, version))
    }

    fn write(&self, to: &mut Writer, version: i16) {
        match self {
            Some(elements) => elements.write(to, version),
            None => to.null_array(),
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_store::topics::names::ByTopic;

    use super::*;

    const FLEXIBLE_SINCE: i16 = 2;

    messages! {
        struct Sample {
            name: String,
            #[versions(1..)]
            epoch: i8 = -1,
            #[versions(3.., tag = 5)]
            limit: i16 = 7,
        }
    }

    fn sample(epoch: i8, limit: i16) -> Sample {
        let name = "a".to_owned();
        Sample { name, epoch, limit }
    }

    fn encode(message: &impl Field, version: i16) -> Bytes {
        let mut to = Writer::new(version >= FLEXIBLE_SINCE);
        message.write(&mut to, version);
        to.finish()
    }

    fn decode<T: Field>(bytes: Bytes, version: i16) -> Result<T, Malformed> {
        let mut from = Reader::new(bytes);
        from.set_flexible(version >= FLEXIBLE_SINCE);
        T::read(&mut from, version)
    }

    #[test]
    fn a_field_is_encoded_in_its_versions_and_has_its_default_in_others() {
        for (version, bytes, decoded) in [
            (0, &b"\0\x01a"[..], sample(-1, 7)),
            (1, b"\0\x01a\x04", sample(4, 7)),
            (2, b"\x02a\x04\0", sample(4, 7)),
            (3, b"\x02a\x04\x01\x05\x02\0\x09", sample(4, 9)),
        ] {
            assert_eq!(encode(&sample(4, 9), version), bytes);
            assert_eq!(decode(bytes.into(), version), Ok(decoded));
        }
    }

    /// KIP-482: newer clients may send tags in a version that had none.
    #[test]
    fn unknown_tags_are_skipped_and_defaults_are_left_out() {
        let two_tags = Bytes::from_static(b"\x02a\x04\x02\x01\x03xyz\x05\x02\0\x09");

        assert_eq!(decode(two_tags.clone(), 3), Ok(sample(4, 9)));
        assert_eq!(decode(two_tags, 2), Ok(sample(4, 7)));
        assert_eq!(encode(&sample(4, 7), 3), b"\x02a\x04\0"[..]);
    }

    #[test]
    fn only_shared_bytes_keep_their_request_in_memory() {
        let request = Bytes::from(b"\0\0\0\x05batch".to_vec());

        let copy: Bytes = decode(request.clone(), 0).unwrap();
        assert_eq!(copy, "batch");
        assert!(request.is_unique());

        let SharedBytes(slice) = decode(request.clone(), 0).unwrap();
        assert_eq!(slice.as_ptr(), request[4..].as_ptr());
    }

    /// KAFKA-1. Regression: each partition got a copy of its topic's name, however long.
    #[test]
    fn the_names_and_partitions_of_a_request_are_limited() {
        let is_read = |name_bytes: usize, topics: usize| {
            let topic = TopicPartitions {
                name: "t".repeat(name_bytes),
                partitions: vec![0_i32; 1 << 16],
            };
            decode::<ByTopic<i32>>(encode(&vec![topic; topics], 0), 0).is_ok()
        };
        assert!(is_read(249, 4));
        assert!(!is_read(250, 1) && !is_read(1, 5));
    }
}
