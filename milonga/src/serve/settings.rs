//! Settings of a server's process: its name, addresses, certificates, directory and caretaker. Each
//! service declares its own in its `config.rs`.
//!
//! A field of these structs is a flag, a key of the configuration file, and a row of
//! `docs/configuration.md`. Its type checks its value.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::{ArgAction, Parser};
use milonga_client::Options;
use milonga_host::clock::millis;
use milonga_host::{CredentialFiles, InRange, SettingPath, SettingsReader};
use milonga_wire::{Address, ServerName};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use toml::Value;

use super::local_path::local_path;

const EXPECTED_NAME: &str =
    "1 to 63 of a-z, 0-9, `-` and `.`, with `@REGION` if it has a place, as in its certificate";

/// Settings of every server, as they are given.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Server")]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct SharedSettings {
    /// Name of the server, as in its certificate.
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "read_name")]
    name: Option<ServerName>,
    /// Address for clients and other servers, `host:port` (UDP).
    #[arg(long, value_name = "ADDR")]
    #[serde(deserialize_with = "read_address")]
    listen: Option<Address>,
    /// Address of `/metrics`, `/livez` and `/readyz` (TCP): `ip:port`, or a port on the loopback
    /// address.
    #[arg(long, value_name = "ADDR", value_parser = parse_admin)]
    #[serde(deserialize_with = "read_admin")]
    admin: Option<SocketAddr>,
    /// Addresses of the layout servers, separated by commas. A sequencer requires them.
    #[arg(long, value_name = "ADDRS", value_delimiter = ',')]
    #[serde(deserialize_with = "read_addresses")]
    layout: Vec<Address>,
    /// Directory with `ca.pem`, `NAME.pem` and `NAME.key`. Not needed if `ca`, `cert` and `key` are
    /// all set.
    #[arg(long, value_name = "DIR", help_heading = "Certificates")]
    certs: Option<SettingPath>,
    /// Certificate authority of the cluster, instead of the one in `certs`.
    #[arg(long, value_name = "FILE", help_heading = "Certificates")]
    ca: Option<SettingPath>,
    /// Certificate of the server, instead of the one in `certs`.
    #[arg(long, value_name = "FILE", help_heading = "Certificates")]
    cert: Option<SettingPath>,
    /// Key of the certificate, instead of the one in `certs`.
    #[arg(long, value_name = "FILE", help_heading = "Certificates")]
    key: Option<SettingPath>,
    /// Most connections from the clients of one name.
    #[arg(long, value_name = "N")]
    client_connections: Option<InRange<1>>,
    /// Audit log file: one JSON object per request that needs a control or admin certificate,
    /// per denial, and per change of users.
    #[arg(long, value_name = "FILE")]
    audit: Option<SettingPath>,
}

impl Default for SharedSettings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self::parse_from(["milonga"])
    }
}

/// Configuration of every server: its [`SharedSettings`], checked and completed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ServerConfig {
    /// Name, as in the certificate.
    pub(crate) name: ServerName,
    /// Address to listen on.
    pub(crate) listen: Address,
    /// Address for metrics and health checks.
    pub(crate) admin: Option<SocketAddr>,
    /// Layout servers.
    pub(crate) layout: Vec<Address>,
    /// Files of the certificate.
    pub(crate) files: CredentialFiles,
    /// Connections per client name.
    pub(crate) client_connections: Option<usize>,
    /// File of the audit log.
    pub(crate) audit: Option<PathBuf>,
}

impl ServerConfig {
    pub(super) fn read(keys: &mut SettingsReader) -> Self {
        let given: SharedSettings = keys.section();
        keys.require("name", EXPECTED_NAME);
        keys.require("listen", "host:port");
        if given.ca.is_none() || given.cert.is_none() || given.key.is_none() {
            let expected = "a directory with `ca.pem`, `NAME.pem` and `NAME.key`, \
                or all of `ca`, `cert` and `key`";
            keys.require("certs", expected);
        } else if given.certs.is_some() {
            tracing::warn!("`certs` has no effect, since `ca`, `cert` and `key` are set");
        }
        // The reader fails if one of these is missing, so no server starts with a stand-in.
        let name = given
            .name
            .unwrap_or_else(|| "name".parse().expect("it is a name"));
        let listen = given
            .listen
            .unwrap_or_else(|| "host:0".parse().expect("it is an address"));
        let certs = given.certs.unwrap_or_default().0;
        let file = |path: Option<SettingPath>, usual: &str| {
            path.map_or_else(|| certs.join(usual), |path| path.0)
        };
        Self {
            listen,
            admin: given.admin,
            layout: given.layout,
            files: CredentialFiles {
                certificate: file(given.cert, &format!("{name}.pem")),
                key: file(given.key, &format!("{name}.key")),
                authorities: file(given.ca, "ca.pem"),
            },
            client_connections: given.client_connections.map(|most| most.0 as usize),
            audit: given.audit.map(|path| path.0),
            name,
        }
    }
}

/// The setting of servers that store data.
#[derive(Clone, Debug, Default, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Storage")]
#[serde(default)]
pub(crate) struct DirectorySetting {
    /// Directory in which the server keeps its data.
    #[arg(long, value_name = "DIR", value_parser = local_path().map(SettingPath))]
    dir: Option<SettingPath>,
}

impl DirectorySetting {
    pub(super) fn read(keys: &mut SettingsReader) -> PathBuf {
        keys.require("dir", "a path");
        keys.section::<Self>().dir.unwrap_or_default().0
    }
}

/// Settings of the caretaker beside a layout server, as they are given.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Caretaker")]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct CaretakerSettings {
    /// Runs a caretaker, which replaces failed servers and trims the log, if `caretaker-cert` is
    /// set.
    #[arg(long, value_name = "BOOL", default_value_t = true, action = ArgAction::Set)]
    caretaker: bool,
    /// Certificate of the caretaker, with the role `control`.
    #[arg(long, value_name = "FILE")]
    caretaker_cert: Option<SettingPath>,
    /// Key of the caretaker's certificate.
    #[arg(long, value_name = "FILE")]
    caretaker_key: Option<SettingPath>,
    /// Milliseconds for which a removed log unit must answer before the caretaker takes it back.
    #[arg(long, value_name = "MS", default_value_t = InRange(millis(Options::default().return_after)))]
    return_after_ms: InRange<1>,
}

impl Default for CaretakerSettings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self::parse_from(["milonga"])
    }
}

/// Configuration of a caretaker: its [`CaretakerSettings`], checked.
pub(super) struct CaretakerConfig {
    /// Its certificate. Without one, no caretaker runs.
    pub(super) files: Option<CredentialFiles>,
    /// Time that a removed log unit must answer before it is taken back.
    pub(super) return_after: Duration,
}

impl CaretakerConfig {
    pub(super) fn read(keys: &mut SettingsReader, server: &ServerConfig) -> Self {
        let given: CaretakerSettings = keys.section();
        if given.caretaker && given.caretaker_cert.is_some() != given.caretaker_key.is_some() {
            for key in ["caretaker-cert", "caretaker-key"] {
                keys.require(key, "both `caretaker-cert` and `caretaker-key`, or neither");
            }
        }
        let files = given
            .caretaker_cert
            .zip(given.caretaker_key)
            .map(|(certificate, key)| CredentialFiles {
                certificate: certificate.0,
                key: key.0,
                authorities: server.files.authorities.clone(),
            });
        Self {
            files: files.filter(|_| given.caretaker),
            return_after: Duration::from_millis(given.return_after_ms.0),
        }
    }
}

/// Parses an address, or a port of the loopback address, which keeps the endpoint private.
pub(crate) fn parse_admin(text: &str) -> Result<SocketAddr, &'static str> {
    text.parse()
        .map(|port: u16| (Ipv4Addr::LOCALHOST, port).into())
        .or_else(|_| text.parse())
        .map_err(|_| "expected ip:port, or a port")
}

fn read_admin<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    let text = match Value::deserialize(from)? {
        Value::String(text) => text,
        port => port.to_string(),
    };
    parse_admin(&text).map(Some).map_err(D::Error::custom)
}

fn read_name<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ServerName>, D::Error> {
    Option::deserialize(from).map_err(|_| D::Error::custom(format!("expected {EXPECTED_NAME}")))
}

fn read_address<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Address>, D::Error> {
    Option::deserialize(from).map_err(|_| D::Error::custom("expected host:port"))
}

fn read_addresses<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Address>, D::Error> {
    Vec::deserialize(from).map_err(|_| D::Error::custom("expected a list of host:port"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use milonga_host::InvalidSettings;

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default, rename_all = "kebab-case")]
    struct SomeLimits {
        streams_max: Option<InRange<64, 100>>,
        confirm_ms: Option<InRange<1>>,
    }

    const FILE: &str = r#"name = "u-1"
listen = "127.0.0.1:7001"
certs = "certs"
"#;

    fn reader(text: &str, flags: &str) -> Result<SettingsReader, InvalidSettings> {
        let flags = flags.parse().unwrap();
        SettingsReader::new(Path::new("/c/u.toml"), text.to_owned(), flags)
    }

    fn server(more: &str, flags: &str) -> ServerConfig {
        let reader = reader(&format!("{FILE}{more}"), flags).unwrap();
        reader.read(ServerConfig::read).unwrap()
    }

    /// Each error is one line with the file, and the line of the key if it has one.
    fn refused(text: &str, flags: &str) -> String {
        let read = reader(text, flags).and_then(|reader| {
            reader.read(|keys| {
                keys.section::<CaretakerSettings>();
                keys.section::<SomeLimits>();
                ServerConfig::read(keys)
            })
        });
        let why = read.unwrap_err().to_string();
        assert!(
            why.starts_with("/c/u.toml: ") && !why.contains('\n'),
            "{why}"
        );
        why
    }

    #[test]
    fn flags_override_the_file_and_only_paths_in_a_file_are_relative_to_it() {
        let settings = server("audit = \"a\"\nlayout = [\"a:1\"]", "listen = \"[::1]:9\"");

        assert_eq!(settings.name.as_str(), "u-1");
        assert_eq!(settings.listen.as_str(), "[::1]:9");
        assert_eq!(settings.layout, ["a:1".parse().unwrap()]);
        assert_eq!(settings.audit, Some("/c/a".into()));
        let settings = server("audit = \"a\"", "audit = \"b\"");
        assert_eq!(settings.audit, Some("b".into()));
    }

    #[test]
    fn certs_stand_for_three_files_unless_one_is_named() {
        let files = server("key = \"/k\"", "").files;

        assert_eq!(files.authorities, Path::new("/c/certs/ca.pem"));
        assert_eq!(files.certificate, Path::new("/c/certs/u-1.pem"));
        assert_eq!(files.key, Path::new("/k"));
    }

    #[test]
    fn an_admin_port_alone_is_one_of_the_loopback_address() {
        for value in ["\"9701\"", "9701", "\"127.0.0.1:9701\""] {
            let settings = server(&format!("admin = {value}"), "");
            assert_eq!(settings.admin, Some("127.0.0.1:9701".parse().unwrap()));
        }
        assert_eq!(server("", "").admin, None);
    }

    #[test]
    fn a_key_that_is_unknown_misspelt_or_invalid_is_named_with_its_line() {
        for (line, words) in [
            (
                "colour = 1",
                "line 4: unknown key `colour`; expected one of `admin`, ",
            ),
            (
                "streams_max = 1",
                "line 4: unknown key `streams_max`; expected hyphens",
            ),
            ("streams_max = 1", "; try `streams-max`"),
            (
                "streams-max = 63",
                "line 4: `streams-max` is 63; expected 64 to 100",
            ),
            (
                "streams-max = \"many\"",
                "`streams-max` is \"many\"; expected 64 to 100",
            ),
            (
                "streams-max = -1",
                "`streams-max` is -1; expected 64 to 100",
            ),
            ("confirm-ms = 0", "`confirm-ms` is 0; expected at least 1"),
            ("caretaker = 1", "`caretaker` is 1; expected true or false"),
            (
                "layout = [\"nowhere\"]",
                "`layout` is [\"nowhere\"]; expected a list of host:port",
            ),
            (
                "admin = \"nowhere\"",
                "`admin` is \"nowhere\"; expected ip:port, or a port",
            ),
            ("audit = 7", "`audit` is 7; expected a path in quotes"),
            ("audit = \"a", "line 4: "),
        ] {
            let why = refused(&format!("{FILE}{line}\n"), "");
            assert!(why.contains(words), "{why}");
        }
        let why = refused(&format!("{FILE}caretaker = true\n"), "caretaker = 1");
        assert!(why.starts_with("/c/u.toml: `caretaker` is 1; "), "{why}");
    }

    #[test]
    fn all_problems_are_named_at_once() {
        let why = refused("name = \"Ü\"\ncolour = 1\ncaretaker = 1\n", "");

        for words in [
            "line 1: `name` is \"Ü\"; expected 1 to 63 of",
            "; also line 2: unknown key `colour`",
            "`caretaker` is 1",
            "`listen` is missing; expected host:port",
            "`certs` is missing; expected a directory with `ca.pem`",
        ] {
            assert!(why.contains(words), "{why}");
        }
        let why = refused(
            "name = \"u\"\nlisten = \"a:1\"\nca = \"a\"\ncert = \"c\"\n",
            "",
        );
        assert!(why.contains("all of `ca`, `cert` and `key`"), "{why}");
    }
}
