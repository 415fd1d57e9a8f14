//! Places for backups: folders, and buckets of S3, Google and Azure, through `object_store`.
//!
//! It only moves bytes: `milonga_archive::backup` has the format and all decisions.

mod bucket;
mod clients;
mod errors;
mod folder;

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt, fs};

use milonga_archive::backup::{BackupKeys, SharedStore, StoreError, StoreRetries};
use milonga_host::{Clock, Random};

use self::clients::Variables;

/// The variable that names the file with the keys of encrypted backups.
const KEY_FILE: &str = "MILONGA_BACKUP_KEY_FILE";
/// The part of that file that is read. It has room for a thousand keys.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;
/// The time for which a command waits for a store that has worked before.
const OUTAGE_MAX: Duration = Duration::from_secs(300);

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
    /// A prefix in a bucket of Google Cloud Storage. The `GOOGLE_*` variables name the credentials.
    Google {
        /// The name of the bucket.
        bucket: String,
        /// As for S3.
        prefix: String,
    },
    /// A prefix in a container of Azure Blob Storage. The `AZURE_*` variables name the account and
    /// the credentials.
    Azure {
        /// The name of the container.
        container: String,
        /// As for S3.
        prefix: String,
    },
}

/// A URL is not of the form `SCHEME://BUCKET/PREFIX`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "expected s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; the server and the credentials belong in variables, such as AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
)]
pub struct InvalidUrl;

impl BackupLocation {
    /// The schemes of the URLs of buckets.
    pub const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

    /// Parses `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`.
    ///
    /// # Errors
    /// [`InvalidUrl`].
    pub fn from_url(url: &str) -> Result<Self, InvalidUrl> {
        let (scheme, path) = url.split_once("://").ok_or(InvalidUrl)?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_allowed = |sign: char| sign.is_ascii_alphanumeric() || "-._".contains(sign);
        if !bucket.starts_with(char::is_alphanumeric) || !bucket.chars().all(is_allowed) {
            return Err(InvalidUrl);
        }

        let prefix = object_store::path::Path::parse(prefix).map_err(|_| InvalidUrl)?;
        let (bucket, prefix) = (bucket.to_owned(), prefix.into());
        match scheme {
            "s3" => Ok(Self::S3 { bucket, prefix }),
            "gs" => Ok(Self::Google { bucket, prefix }),
            "az" => Ok(Self::Azure {
                container: bucket,
                prefix,
            }),
            _ => Err(InvalidUrl),
        }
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
    /// names, if that is set. It sends no request, and creates nothing. Each call of the store
    /// is repeated until it has made no progress for five minutes.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if the path, the keys or the variables of the store are invalid.
    pub fn open(&self) -> Result<SharedStore, StoreError> {
        let variables: Vec<_> = env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        Ok(self.open_with(&variables)?.with_keys(read_keys()?))
    }

    fn open_with(&self, variables: &Variables) -> Result<SharedStore, StoreError> {
        let store = match self {
            Self::Folder(path) => SharedStore::new(folder::FolderStore::open(path)?),
            Self::S3 { bucket, prefix } => clients::open_s3(bucket, prefix, variables)?,
            Self::Google { bucket, prefix } => clients::open_google(bucket, prefix, variables)?,
            Self::Azure { container, prefix } => clients::open_azure(container, prefix, variables)?,
        };
        Ok(store.with_retries(StoreRetries::new(Clock::real(), Random::real(), OUTAGE_MAX)))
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
            Self::Google { bucket, prefix } => write!(f, "gs://{bucket}/{prefix}"),
            Self::Azure { container, prefix } => write!(f, "az://{container}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests;
