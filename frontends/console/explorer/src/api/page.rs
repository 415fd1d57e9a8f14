//! The parts that all queries and pages share. Pure.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use milonga_schemas::{DecodeError, DecodedPart, FramedPart, SchemaFormat, SchemaId};
use serde::{Deserialize, Serialize};

/// Bytes that are shown of the name of a schema's type.
const NAME_BYTES_MAX: usize = 256;

/// A part of a list.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Page<T> {
    /// The items. A page may have none, and still have a `next`.
    pub items: Vec<T>,
    /// The cursor of the next page; `None` after the last one.
    pub next: Option<String>,
}

/// The direction of a list.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Backward, by default from the end.
    #[default]
    Newest,
    /// Forward, by default from the beginning.
    Oldest,
}

/// Stored bytes, or their beginning. Either `text` or `base64` is present.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Blob {
    /// The bytes, if they are UTF-8 with few control characters. It may have markup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// Any other bytes, in standard base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base64: Option<String>,
    /// The size of the whole.
    pub size: usize,
    /// True if this is only the beginning. A query with `whole` returns all.
    pub is_cut: bool,
    /// The meaning of a record's key or value that names a schema.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Box<DecodedBlob>>,
    /// Such a key or value until it is decoded, with the bytes of its JSON to show.
    #[serde(skip)]
    pub(crate) framed: Option<Box<(FramedPart, usize)>>,
}

/// Bytes as their schema describes them. Either `json` or `error` is present.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct DecodedBlob {
    /// The id or the GUID of the schema.
    pub schema: String,
    /// The language of the schema.
    pub format: Option<SchemaFormat>,
    /// The full name of the Avro record or the Protobuf message.
    pub name: Option<String>,
    /// The bytes as JSON, or the beginning of that.
    pub json: Option<Blob>,
    /// The reason why they were not decoded.
    pub error: Option<String>,
}

impl DecodedBlob {
    pub(crate) fn new(
        schema: SchemaId,
        decoded: Result<DecodedPart, DecodeError>,
        bytes_max: usize,
    ) -> Self {
        let part = decoded.as_ref().ok();
        Self {
            schema: schema.to_string(),
            format: part.map(|it| it.format),
            name: part.and_then(|it| Blob::new(it.name.as_ref()?.as_bytes(), NAME_BYTES_MAX).text),
            json: part.map(|it| Blob::new(it.json.as_bytes(), bytes_max)),
            error: decoded.as_ref().err().map(ToString::to_string),
        }
    }
}

impl Blob {
    /// At most `bytes_max` of `whole`. Text is cut between characters.
    pub(crate) fn new(whole: &[u8], bytes_max: usize) -> Self {
        let shown = &whole[..whole.len().min(bytes_max)];
        let is_cut = shown.len() < whole.len();
        let text = match str::from_utf8(shown) {
            Err(error) if is_cut && error.error_len().is_none() => {
                str::from_utf8(&shown[..error.valid_up_to()]).ok()
            }
            text => text.ok(),
        };

        // In JSON, each of these takes six bytes.
        let escaped = shown
            .iter()
            .filter(|it| **it < b' ' && !it.is_ascii_whitespace());
        let text = text.filter(|_| escaped.count() <= 64 + shown.len() / 16);
        Self {
            base64: text.is_none().then(|| STANDARD.encode(shown)),
            text: text.map(str::to_owned),
            size: whole.len(),
            is_cut,
            decoded: None,
            framed: None,
        }
    }
}
