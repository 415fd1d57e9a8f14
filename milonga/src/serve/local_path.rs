//! Paths on the command line that users may expect to take a URL.
//!
//! To the file system, `ftp://backups/milonga` is a folder below one named `ftp:`. A backup there
//! would succeed, and be lost with the machine.

use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use milonga_buckets::BackupLocation;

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

/// Parses a path on this machine, or the URL of a bucket.
pub(crate) fn path_or_bucket() -> impl TypedValueParser<Value = BackupLocation> {
    PathBufValueParser::new().try_map(|path| match &*path.to_string_lossy() {
        url if names_bucket(url) => {
            BackupLocation::from_url(url).map_err(|why| why.to_string())
        }
        url if looks_remote(url) => Err(
            "expected a path on this machine, or a bucket as s3://, gs:// or az://, not a URL of another kind"
                .to_owned(),
        ),
        _ => Ok(BackupLocation::Folder(path.clone())),
    })
}

fn names_bucket(url: &str) -> bool {
    url.split_once(":/")
        .is_some_and(|(scheme, _)| BackupLocation::SCHEMES.contains(&scheme))
}

fn looks_remote(path: &str) -> bool {
    path.split_once('/')
        .is_some_and(|(first, _)| first.ends_with(':'))
}
