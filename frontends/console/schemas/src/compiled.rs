//! A schema of any format, ready to read records. Pure.

use serde::de::IgnoredAny;

use crate::avro::AvroSchema;
use crate::error::DecodeError;
use crate::framing::FramedPart;
use crate::protobuf::ProtobufSchema;
use crate::schema::{DecodedPart, SchemaFormat, SchemaSize, SchemaSource};

pub(crate) enum CompiledSchema {
    Avro(AvroSchema),
    Protobuf(ProtobufSchema),
    Json,
}

impl CompiledSchema {
    /// Compiles the last of `sources`, and adds its memory to `size`.
    pub(crate) fn new(
        format: SchemaFormat,
        sources: &[SchemaSource],
        size: &mut SchemaSize,
    ) -> Result<Self, DecodeError> {
        size.bytes += sources.iter().map(|it| it.text.len()).sum::<usize>();
        Ok(match format {
            SchemaFormat::Avro => Self::Avro(AvroSchema::new(sources, size)?),
            SchemaFormat::Protobuf => Self::Protobuf(ProtobufSchema::new(sources, size)?),
            SchemaFormat::Json => Self::Json,
        })
    }

    pub(crate) fn decode(&self, part: &FramedPart) -> Result<DecodedPart, DecodeError> {
        let data = part.data.as_deref().ok_or(DecodeError::TooLarge)?;
        match self {
            Self::Avro(schema) => schema.decode(data),
            Self::Protobuf(schema) => schema.decode(part.header_rest.as_deref(), data),
            Self::Json => decode_json(data),
        }
    }
}

/// Keeps the text, since parsing would round numbers.
fn decode_json(data: &[u8]) -> Result<DecodedPart, DecodeError> {
    let text = str::from_utf8(data).map_err(DecodeError::mismatch)?;
    serde_json::from_str::<IgnoredAny>(text).map_err(DecodeError::mismatch)?;

    Ok(DecodedPart {
        format: SchemaFormat::Json,
        name: None,
        // Valid JSON has these only between its tokens.
        json: text.replace(['\n', '\r'], ""),
    })
}
