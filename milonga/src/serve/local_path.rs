//! Paths on the command line that users may expect to take a URL.
//!
//! To the file system, `s3://backups/milonga` is a folder below one named `s3:`. A backup there
//! would succeed, and be lost with the machine.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Parses a path on this machine, and refuses one that looks like `s3://bucket` or `host:/folder`.
pub(crate) fn local_path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| {
        if looks_remote(&path.to_string_lossy()) {
            return Err(
                "expected a path on this machine, not a URL; use a local path, and upload or \
                 download the files with another tool",
            );
        }
        Ok(path)
    })
}

fn looks_remote(path: &str) -> bool {
    path.split_once('/')
        .is_some_and(|(first, _)| first.ends_with(':'))
}
