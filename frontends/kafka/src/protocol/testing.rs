//! The structure of each request as data, from which tests generate requests. Pure.

use bytes::Bytes;
use milonga_store::topics::names::{TopicId, TopicPartitions};

use crate::protocol::messages::cluster::PartitionCursor;
use crate::protocol::schema::{Implied, SharedBytes};
use crate::protocol::topic_id::KeyedPartitions;

/// The encoding of a field in one version. Tagged fields are left out.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    Nothing,
    Bool,
    Number { bytes: usize },
    Text,
    Bytes,
    TopicId,
    List(Box<Self>),
    Nullable(Box<Self>),
    Struct(Vec<(&'static str, Self)>),
}

/// A type that occurs in requests.
pub(crate) trait HasShape {
    fn shape(version: i16) -> Shape;
}

macro_rules! shapes {
    ($($type:ty => $shape:expr,)*) => {$(
        impl HasShape for $type {
            fn shape(_: i16) -> Shape {
                $shape
            }
        }
    )*};
}
shapes! {
    Implied => Shape::Nothing,
    bool => Shape::Bool,
    i8 => Shape::Number { bytes: 1 },
    i16 => Shape::Number { bytes: 2 },
    i32 => Shape::Number { bytes: 4 },
    i64 => Shape::Number { bytes: 8 },
    f64 => Shape::Number { bytes: 8 },
    String => Shape::Text,
    Option<String> => Shape::Text,
    Bytes => Shape::Bytes,
    SharedBytes => Shape::Bytes,
    TopicId => Shape::TopicId,
}

impl<T: HasShape> HasShape for Vec<T> {
    fn shape(version: i16) -> Shape {
        Shape::List(T::shape(version).into())
    }
}

impl<T: HasShape> HasShape for Option<Vec<T>> {
    fn shape(version: i16) -> Shape {
        Vec::<T>::shape(version)
    }
}

impl HasShape for Option<PartitionCursor> {
    fn shape(version: i16) -> Shape {
        Shape::Nullable(PartitionCursor::shape(version).into())
    }
}

impl<P: HasShape> HasShape for TopicPartitions<P> {
    fn shape(version: i16) -> Shape {
        KeyedPartitions::<P, { i16::MAX }>::shape(version)
    }
}

impl<P: HasShape, const IDS_SINCE: i16> HasShape for KeyedPartitions<P, IDS_SINCE> {
    fn shape(version: i16) -> Shape {
        let key = if version < IDS_SINCE {
            ("name", Shape::Text)
        } else {
            ("topic_id", Shape::TopicId)
        };
        Shape::Struct(vec![key, ("partitions", Vec::<P>::shape(version))])
    }
}
