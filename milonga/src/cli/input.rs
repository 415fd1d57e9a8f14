//! Values that come from a file or from standard input.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use milonga_host::fs::decode_text;
use milonga_wire::limits::ENTRY_BYTES_MAX;

use crate::failure::{Failure, Outcome};

/// Opens a file of text, as [`decode_text`] gives it; `-` is standard input.
pub(super) fn open(file: &Path) -> Outcome<Box<dyn Read + Send>> {
    Ok(Box::new(decode_text(open_bytes(file)?)))
}

/// Opens a file whose bytes are a value.
fn open_bytes(file: &Path) -> Outcome<Box<dyn Read + Send>> {
    if file == Path::new("-") {
        return Ok(Box::new(std::io::stdin()));
    }
    let opened = File::open(file).map_err(|why| Failure::file(file, why))?;
    Ok(Box::new(opened))
}

/// A value from the command line; `-` stands for standard input.
pub(super) fn given_value(text: String) -> Outcome<Bytes> {
    match text.as_str() {
        "-" => read_value(Path::new("-")),
        _ => Ok(Bytes::from(text)),
    }
}

/// Reads a value that fits into one record; `-` is standard input.
pub(super) fn read_value(file: &Path) -> Outcome<Bytes> {
    let mut bytes = vec![];
    let read = open_bytes(file)?
        .take(ENTRY_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes);
    read.map_err(|why| Failure::file(file, why))?;
    if bytes.len() > ENTRY_BYTES_MAX {
        return Err(Failure::file(
            file,
            format!("more than {ENTRY_BYTES_MAX} bytes, the limit of a record; split it"),
        ));
    }
    Ok(Bytes::from(bytes))
}
