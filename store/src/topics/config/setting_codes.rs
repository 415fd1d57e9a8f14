//! Kafka's numbers for the source and the type of a setting. Pure.

/// The value was given to the topic.
pub(crate) const SOURCE_TOPIC: i8 = 1;
/// The value comes from the configuration of the front end.
pub const SOURCE_STATIC_BROKER: i8 = 4;
/// The value is the default.
pub const SOURCE_DEFAULT: i8 = 5;
pub(crate) const SOURCE_GROUP: i8 = 8;
/// The type of `true` and `false`.
pub const TYPE_BOOLEAN: i8 = 1;
/// The type of a text.
pub const TYPE_STRING: i8 = 2;
/// The type of 32-bit integers.
pub const TYPE_INT: i8 = 3;
/// The type of 16-bit integers.
pub const TYPE_SHORT: i8 = 4;
/// The type of 64-bit integers.
pub const TYPE_LONG: i8 = 5;
pub(crate) const TYPE_DOUBLE: i8 = 6;
pub(crate) const TYPE_LIST: i8 = 7;
