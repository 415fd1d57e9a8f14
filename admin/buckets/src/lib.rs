//! Places for backups: folders and buckets of S3, through the crate `object_store`.
//!
//! It only moves bytes: `milonga_admin::backup` has the format and all decisions.

mod folder;
mod objects;
mod s3;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use milonga_admin::backup::{SharedStore, StoreError};

/// The place of a backup, as a user names it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BackupLocation {
    /// A folder on this machine.
    Folder(PathBuf),
    /// A prefix in a bucket. The `AWS_*` variables name the server and the credentials.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The folder in the bucket, without outer slashes; empty for all of it.
        prefix: String,
    },
}

/// A URL is not of the form `s3://BUCKET/PREFIX`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "expected s3://BUCKET/PREFIX; the server belongs in AWS_ENDPOINT_URL, and the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)]
pub struct InvalidUrl;

impl BackupLocation {
    /// Parses `s3://BUCKET/PREFIX`.
    ///
    /// # Errors
    /// [`InvalidUrl`].
    pub fn from_url(url: &str) -> Result<Self, InvalidUrl> {
        let path = url.strip_prefix("s3://").ok_or(InvalidUrl)?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_allowed = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
        if !bucket.starts_with(char::is_alphanumeric) || !bucket.chars().all(is_allowed) {
            return Err(InvalidUrl);
        }
        let prefix = object_store::path::Path::parse(prefix).map_err(|_| InvalidUrl)?;
        Ok(Self::S3 {
            bucket: bucket.to_owned(),
            prefix: prefix.into(),
        })
    }

    /// Prepares access to the place. It sends no request, and creates nothing.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if the path or the `AWS_*` variables are invalid.
    pub fn open(&self) -> Result<SharedStore, StoreError> {
        Ok(match self {
            Self::Folder(path) => Arc::new(folder::FolderStore::open(path)?),
            Self::S3 { bucket, prefix } => Arc::new(s3::open(bucket, prefix)?),
        })
    }
}

impl fmt::Display for BackupLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_bucket_and_a_prefix_and_nothing_else() {
        let parsed = |url| BackupLocation::from_url(url).map(|it| it.to_string());

        assert_eq!(parsed("s3://logs/a/b/").unwrap(), "s3://logs/a/b");
        assert_eq!(parsed("s3://logs").unwrap(), "s3://logs/");
        for url in [
            "s3://",
            "s3://../a",
            "s3://key:secret@logs",
            "s3://host:9000/logs",
            "s3://logs/../a",
        ] {
            assert_eq!(parsed(url), Err(InvalidUrl), "{url}");
        }
    }
}
