//! The cluster file: the addresses of the layout servers, and the client's certificate.
//!
//! This is the only file of the client that accesses the file system.

use std::path::{Path, PathBuf};
use std::time::Duration;

use milonga_host::{InRange, InvalidSettings, SettingPath, SettingsReader};
use milonga_wire::Address;
use serde::{Deserialize, Serialize};

use crate::cluster::options::Options;

/// The content of `milonga.toml`. Relative paths start at the folder of the file.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterConfig {
    /// Addresses of all layout servers. A majority must answer.
    pub layout: Vec<Address>,
    /// The cluster's certificate authority (PEM).
    pub ca: PathBuf,
    /// This client's certificate (PEM).
    pub cert: PathBuf,
    /// The key of the certificate (PEM).
    pub key: PathBuf,
    /// Deadline of an operation, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
    /// Timeout of one call, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_ms: Option<u64>,
    /// Time that a removed log unit must have answered before a control client takes it back, in
    /// milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub return_after_ms: Option<u64>,
}

/// The keys of that file, with the types that check them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ClusterKeys {
    layout: Vec<Address>,
    ca: SettingPath,
    cert: SettingPath,
    key: SettingPath,
    deadline_ms: Option<InRange<1>>,
    call_ms: Option<InRange<1>>,
    return_after_ms: Option<InRange<1>>,
}

/// The error of a cluster file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be read.
    #[error(
        "cannot read {0}: {1}; expected a cluster file, as `milonga dev` writes one; try --cluster FILE"
    )]
    Unreadable(PathBuf, std::io::Error),
    /// The content of the file is not valid.
    #[error(transparent)]
    Invalid(#[from] InvalidSettings),
}

impl ClusterConfig {
    /// Reads the cluster file at `path`.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = milonga_host::fs::read_text(path)
            .map_err(|why| ConfigError::Unreadable(path.to_owned(), why))?;
        Ok(Self::parse(text, path)?)
    }

    /// Parses `text`, the content of the cluster file at `path`.
    ///
    /// # Errors
    /// Every key that is unknown, missing or invalid.
    pub fn parse(text: String, path: &Path) -> Result<Self, InvalidSettings> {
        SettingsReader::new(path, text, toml::Table::new())?.read(|keys| {
            keys.require("layout", "the addresses of the layout servers");
            for key in ["ca", "cert", "key"] {
                keys.require(key, "a path");
            }

            let given: ClusterKeys = keys.section();
            Self {
                layout: given.layout,
                ca: given.ca.0,
                cert: given.cert.0,
                key: given.key.0,
                deadline_ms: given.deadline_ms.map(|millis| millis.0),
                call_ms: given.call_ms.map(|millis| millis.0),
                return_after_ms: given.return_after_ms.map(|millis| millis.0),
            }
        })
    }

    /// The options in this file, with defaults for all others.
    pub fn options(&self) -> Options {
        let usual = Options::default();
        let or = |millis: Option<u64>, usual| millis.map_or(usual, Duration::from_millis);
        Options {
            deadline: or(self.deadline_ms, usual.deadline),
            call: or(self.call_ms, usual.call),
            return_after: or(self.return_after_ms, usual.return_after),
            ..usual
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_file_is_read_relative_to_its_folder_and_refuses_unknown_keys() {
        let parse =
            |text: &str| ClusterConfig::parse(text.to_owned(), Path::new("/c/milonga.toml"));
        let text = "layout = [\"127.0.0.1:7001\"]\nca = \"ca.pem\"\ncert = \"a.pem\"\nkey = \"/k/a.key\"\n";
        let config = parse(text).unwrap();
        assert_eq!(
            (config.ca, config.key),
            (PathBuf::from("/c/ca.pem"), PathBuf::from("/k/a.key"))
        );

        let refused = |more: &str| parse(&format!("{text}{more}\n")).unwrap_err().to_string();
        for (more, named) in [
            ("colour = 1", "line 5: unknown key `colour`"),
            ("deadline_ms = 1", "line 5: unknown key `deadline_ms`"),
            ("deadline-ms = 0", "`deadline-ms` is 0"),
            ("call-ms = 0", "`call-ms` is 0"),
            ("return-after-ms = 0", "`return-after-ms` is 0"),
            ("call-ms = ", "line 5: "),
        ] {
            let why = refused(more);
            assert!(why.contains(named) && !why.contains('\n'), "{why}");
        }
        assert!(parse(&text.replace("127.0.0.1:7001", "nowhere")).is_err());
        assert!(parse(&text.replace("\"127.0.0.1:7001\"", "")).is_err());
    }
}
