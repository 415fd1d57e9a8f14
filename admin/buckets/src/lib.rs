//! Places for backups: folders and buckets of S3, through the crate `object_store`.
//!
//! It only moves bytes: `milonga_admin::backup` has the format and all decisions.

mod folder;
mod objects;
mod s3;

use std::io::Read;
use std::path::PathBuf;
use std::{env, fmt, fs};

use milonga_admin::backup::{BackupKeys, SharedStore, StoreError};

/// The variable that names the file with the keys of encrypted backups.
const KEY_FILE: &str = "MILONGA_BACKUP_KEY_FILE";
/// The part of that file that is read. It has room for a thousand keys.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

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

    /// The place of an archive, from its [`BackupLocation::absolute_url`].
    ///
    /// # Errors
    /// [`StoreError::Refused`] for any other text.
    pub fn from_absolute_url(url: &str) -> Result<Self, StoreError> {
        if url.starts_with('/') {
            return Ok(Self::Folder(url.into()));
        }
        Self::from_url(url).map_err(|why| StoreError::Refused(why.to_string()))
    }

    /// A text that names the same place for a process with another working directory.
    ///
    /// # Errors
    /// [`StoreError::Refused`] for a path that is empty, or not UTF-8.
    pub fn absolute_url(&self) -> Result<String, StoreError> {
        let Self::Folder(path) = self else {
            return Ok(self.to_string());
        };
        // Without `.` and a last slash, so that one folder has one text.
        let path = std::path::absolute(path).map(|it| it.components().collect::<PathBuf>());
        let text = path
            .ok()
            .and_then(|it| it.into_os_string().into_string().ok());
        text.ok_or_else(|| StoreError::Refused("expected an absolute path in UTF-8".to_owned()))
    }

    /// Prepares access to the place, with the keys in the file that `MILONGA_BACKUP_KEY_FILE`
    /// names, if that is set. It sends no request, and creates nothing.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if the path, the keys or the `AWS_*` variables are invalid.
    pub fn open(&self) -> Result<SharedStore, StoreError> {
        let store = match self {
            Self::Folder(path) => SharedStore::new(folder::FolderStore::open(path)?),
            Self::S3 { bucket, prefix } => SharedStore::new(s3::open(bucket, prefix)?),
        };
        Ok(store.with_keys(read_keys()?))
    }
}

/// Reads the keys in the file that `MILONGA_BACKUP_KEY_FILE` names, if that is set.
///
/// # Errors
/// [`StoreError::Refused`] if the file is unusable, or others can read it. An empty variable is an
/// error too, so that a mistake in a script leaves no backup unencrypted.
pub fn read_keys() -> Result<Option<BackupKeys>, StoreError> {
    let Some(path) = env::var_os(KEY_FILE) else {
        return Ok(None);
    };
    // The message omits the value, which may be the key itself.
    let refusal = |why: &dyn fmt::Display| {
        StoreError::Refused(format!("the file that {KEY_FILE} names is unusable: {why}"))
    };

    let mut bytes = vec![];
    fs::File::open(path)
        .and_then(|file| {
            milonga_host::fs::check_private(&file)?;
            milonga_host::fs::decode_text(file.take(KEY_FILE_BYTES_MAX)).read_to_end(&mut bytes)
        })
        .map_err(|why| refusal(&why))?;
    let keys = BackupKeys::parse(&String::from_utf8_lossy(&bytes));
    keys.map(Some).map_err(|why| refusal(&why))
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
