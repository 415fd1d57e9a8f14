//! Kafka's encodings. Pure.

pub(crate) mod batch;
pub(crate) mod codec;
pub(crate) mod compression;
pub(crate) mod error;
