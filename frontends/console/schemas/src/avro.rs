//! Avro's binary encoding, read with the writer's schema. Pure.
//!
//! A union becomes the value of its branch, and bytes become base64. Defaults, aliases and the
//! rules for names concern only writers and the evolution of schemas, and are not checked.
//!
//! Source: the specification of Apache Avro 1.12, "Schema Declaration" and "Binary Encoding".

mod logical;
mod parser;
mod reader;
#[cfg(test)]
mod tests;
mod types;

use self::parser::SchemaParser;
use self::reader::DatumReader;
use self::types::{AvroType, TypeIndex};
use crate::error::DecodeError;
use crate::schema::{DecodedPart, SchemaFormat, SchemaSize, SchemaSource};

pub(crate) struct AvroSchema {
    types: Vec<AvroType>,
    root: TypeIndex,
}

impl AvroSchema {
    pub(crate) fn new(
        sources: &[SchemaSource],
        size: &mut SchemaSize,
    ) -> Result<Self, DecodeError> {
        let mut parser = SchemaParser::new(size);
        let mut root = None;
        for source in sources {
            let json = serde_json::from_str(&source.text).map_err(DecodeError::invalid_schema)?;
            root = Some(parser.parse(&json, "")?);
        }

        Ok(Self {
            root: root.expect("a schema is among its own sources"),
            types: parser.types,
        })
    }

    pub(crate) fn decode(&self, data: &[u8]) -> Result<DecodedPart, DecodeError> {
        let name = match &self.types[self.root] {
            AvroType::Record { name, .. } => Some(name.clone()),
            _ => None,
        };
        Ok(DecodedPart {
            format: SchemaFormat::Avro,
            name,
            json: DatumReader::read_all(&self.types, self.root, data)?,
        })
    }
}
