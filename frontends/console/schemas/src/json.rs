//! JSON text within limits of size and depth (SCHEMA-1). Pure.
//!
//! Each value of a record adds at least a byte, so the limit of size also bounds the time.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::Formatter;

use crate::error::DecodeError;

/// Levels of a record. Protobuf's libraries allow as many.
pub(crate) const DEPTH_MAX: usize = 100;
const JSON_BYTES_MAX: usize = 8 << 20;

/// JSON on one line.
#[derive(Default)]
pub(crate) struct JsonText(Vec<u8>);

impl JsonText {
    /// Adds text that needs no escapes, such as a bracket.
    pub(crate) fn push_raw(&mut self, text: &str) -> Result<(), DecodeError> {
        self.write_all(text.as_bytes())
            .or(Err(DecodeError::TooLarge))
    }

    pub(crate) fn push(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), DecodeError> {
        self.push_with(|serializer| value.serialize(serializer))
    }

    /// Adds the value that `write` serializes.
    pub(crate) fn push_with(
        &mut self,
        write: impl FnOnce(&mut serde_json::Serializer<&mut Self, DepthLimit>) -> serde_json::Result<()>,
    ) -> Result<(), DecodeError> {
        let mut serializer = serde_json::Serializer::with_formatter(self, DepthLimit(0));
        write(&mut serializer).map_err(|error| {
            if error.is_io() {
                DecodeError::TooLarge
            } else {
                DecodeError::mismatch(error)
            }
        })
    }

    pub(crate) fn finish(self) -> String {
        String::from_utf8(self.0).expect("it was given only text")
    }
}

impl Write for JsonText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > JSON_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counts open objects, since a serializer may decode further parts of a record while it writes.
pub(crate) struct DepthLimit(usize);

impl Formatter for DepthLimit {
    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        writer.write_all(b"{")
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(b"}")
    }
}
