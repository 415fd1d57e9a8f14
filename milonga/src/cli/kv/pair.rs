//! Keys and values in JSON: text as it is, other bytes in base64.

use bytes::Bytes;
use milonga_client::Position;
use milonga_objects::map::VersionedValue;
use serde::{Deserialize, Serialize};

use crate::cli::encoding::{ByteEncoding, decode, encode};
use crate::output::one_line;

/// A key and its value, as printed and imported.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeyValue {
    pub(super) key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key_encoding: Option<ByteEncoding>,
    pub(super) value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) encoding: Option<ByteEncoding>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) position: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lease: Option<u64>,
}

impl KeyValue {
    pub(super) fn new(key: &[u8], value: Option<&[u8]>) -> Self {
        let (key, key_encoding) = encode(key);
        let (value, encoding) = value.map(encode).unzip();
        Self {
            key,
            key_encoding,
            value,
            encoding: encoding.flatten(),
            version: None,
            position: None,
            lease: None,
        }
    }

    pub(super) fn of(key: &[u8], found: &VersionedValue) -> Self {
        Self {
            version: Some(found.version.0),
            ..Self::new(key, Some(&found.value))
        }
    }

    pub(super) fn bound_to(self, lease: Option<Position>) -> Self {
        Self {
            lease: lease.map(|lease| lease.0),
            ..self
        }
    }

    pub(super) fn text(&self) -> String {
        let key = one_line(&self.key);
        match &self.value {
            Some(value) => format!("{key}\t{}", one_line(value)),
            None => format!("{key}\t(deleted)"),
        }
    }

    pub(super) fn bytes(&self) -> Result<(Bytes, Bytes), String> {
        let value = self.value.as_ref().ok_or("it has no value")?;
        Ok((
            decode(&self.key, self.key_encoding)?,
            decode(value, self.encoding)?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::json;

    /// `import` must read the output of `export`.
    #[test]
    fn pairs_read_back_what_they_print_whatever_the_bytes() {
        for value in [&b"text"[..], b"", b"\xff\x00", "grün".as_bytes()] {
            let pair = KeyValue::new(value, Some(value));
            let read: KeyValue = serde_json::from_str(&json(&pair)).unwrap();
            let expected = Bytes::copy_from_slice(value);
            assert_eq!(read.bytes(), Ok((expected.clone(), expected)));
        }
    }
}
