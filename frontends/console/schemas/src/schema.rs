//! The types that all formats share. Pure.

use serde::Serialize;

use crate::error::DecodeError;

/// Bytes of a schema together with its references.
pub(crate) const SOURCE_BYTES_MAX: usize = 1 << 20;
/// Memory of one schema, as estimated while it is compiled.
const SCHEMA_BYTES_MAX: usize = 16 << 20;
/// Memory of a declaration, beside the copies of its full name.
const DECLARATION_BYTES: usize = 512;

/// The language of a schema.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SchemaFormat {
    /// Apache Avro.
    Avro,
    /// Protocol Buffers.
    Protobuf,
    /// JSON Schema. Records are not validated against it.
    Json,
}

/// A key or a value as JSON.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DecodedPart {
    /// The language of its schema.
    pub format: SchemaFormat,
    /// The full name of its Avro record or Protobuf message.
    pub name: Option<String>,
    /// Valid JSON, on one line.
    pub json: String,
}

/// The text of a schema, with the name under which others refer to it.
pub(crate) struct SchemaSource {
    pub(crate) name: String,
    pub(crate) text: String,
}

/// An estimate of a schema's memory (SCHEMA-1). Its text does not tell that: each declaration
/// repeats the names around it.
#[derive(Default)]
pub(crate) struct SchemaSize {
    pub(crate) bytes: usize,
}

impl SchemaSize {
    pub(crate) fn add_declaration(&mut self, name_bytes: usize) -> Result<(), DecodeError> {
        self.bytes += DECLARATION_BYTES + 4 * name_bytes;
        if self.bytes > SCHEMA_BYTES_MAX {
            return Err(DecodeError::invalid_schema("it is too large"));
        }
        Ok(())
    }
}
