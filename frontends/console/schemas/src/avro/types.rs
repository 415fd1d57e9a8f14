//! The types of an Avro schema. They name each other by index, since they may be recursive. Pure.

use super::logical::TimeUnit;

/// A place in the list of a schema's types.
pub(super) type TypeIndex = usize;

pub(super) enum AvroType {
    Null,
    Boolean,
    /// An `int` or a `long`, which have the same encoding.
    Integer(Option<TimeUnit>),
    Float,
    Double,
    String,
    /// `bytes`, or with a size `fixed`. With a scale it is a decimal.
    Bytes {
        size: Option<usize>,
        scale: Option<usize>,
    },
    Enum(Vec<String>),
    Array(TypeIndex),
    Map(TypeIndex),
    Union(Vec<TypeIndex>),
    Record {
        name: String,
        fields: Vec<(String, TypeIndex)>,
    },
}
