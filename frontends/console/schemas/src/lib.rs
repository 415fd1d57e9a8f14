//! Turns records of Avro, Protobuf and JSON Schema into JSON, with the schemas of a registry that
//! has Confluent's API. It registers nothing, and encodes nothing.
//!
//! ```text
//! framing.rs ─▶ decoder.rs ─▶ cache.rs ─▶ sources.rs ─▶ registry.rs    finds the schema
//!                    └▶ compiled.rs ─▶ avro.rs, protobuf.rs            reads the record
//! ```
//! - SCHEMA-1 No record and no answer of a registry takes unlimited memory, stack or time.
//! - SCHEMA-2 The registry's password is sent to its URL only, and is in no error.

mod avro;
mod cache;
mod compiled;
mod decoder;
mod download;
mod error;
mod framing;
mod json;
mod protobuf;
mod registry;
mod schema;
mod sources;
#[cfg(test)]
mod tests;
mod url;

pub use self::decoder::SchemaDecoder;
pub use self::download::download_config;
pub use self::error::DecodeError;
pub use self::framing::{FramedPart, RecordPart, SchemaId};
pub use self::schema::{DecodedPart, SchemaFormat};
pub use self::url::{InvalidRegistryUrl, RegistryUrl};
