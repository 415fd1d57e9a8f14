//! Settings of servers and clients: the keys of a TOML file, overridden by flags.
//!
//! Keys have hyphens, in the file as on the command line. Paths in a file are relative to its
//! folder. One error names every key that is unknown, missing or invalid.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use milonga_wire::{Address, ServerName};
use toml::{Table, Value};

use crate::CredentialFiles;

/// Invalid settings: all problems on one line, with the file and its lines.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSettings(String);

/// Reads keys, each as often as needed, and collects the problems. An invalid value is replaced by
/// a valid one, which [`SettingsReader::read`] never returns.
#[derive(Debug)]
pub struct SettingsReader {
    path: PathBuf,
    text: String,
    file: Table,
    flags: Table,
    known: BTreeSet<&'static str>,
    problems: BTreeMap<String, String>,
}

impl SettingsReader {
    /// Parses `text`, the content of the file at `path`, or nothing. Flags override it.
    ///
    /// # Errors
    /// The text is not TOML.
    pub fn new(path: &Path, text: String, flags: Table) -> Result<Self, InvalidSettings> {
        let file: Table = text.parse().map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            let why = error.message().replace('\n', " ");
            InvalidSettings(format!("{}: line {line}: {why}", path.display()))
        })?;
        Ok(Self {
            path: path.to_owned(),
            text,
            file,
            flags,
            known: BTreeSet::new(),
            problems: BTreeMap::new(),
        })
    }

    /// Builds the settings from the keys with `read`.
    ///
    /// # Errors
    /// Every key that is invalid, missing or not read.
    pub fn read<T>(mut self, read: impl FnOnce(&mut Self) -> T) -> Result<T, InvalidSettings> {
        let settings = read(&mut self);
        let keys = self.file.keys().chain(self.flags.keys());
        for key in keys.filter(|key| !self.known.contains(key.as_str())) {
            let expected = match key.replace('_', "-") {
                hyphened if hyphened != *key => format!("hyphens in keys; try `{hyphened}`"),
                _ => {
                    let known: Vec<&str> = self.known.iter().copied().collect();
                    format!("one of `{}`", known.join("`, `"))
                }
            };
            let problem = format!(
                "{}unknown key `{key}`; expected {expected}",
                self.place(key)
            );
            self.problems.insert(key.clone(), problem);
        }
        if self.problems.is_empty() {
            return Ok(settings);
        }
        let problems: Vec<String> = self.problems.into_values().collect();
        let problems = problems.join("; also ").replace('\n', " ");
        Err(InvalidSettings(match self.path.display() {
            _ if self.path.as_os_str().is_empty() => problems,
            path => format!("{path}: {problems}"),
        }))
    }

    /// Reports `key` if it is absent or an empty list.
    pub fn require(&mut self, key: &'static str, expected: &str) {
        let is_empty = |value: &Value| value.as_array().is_some_and(Vec::is_empty);
        if self.value(key).is_none_or(is_empty) {
            let problem = format!("`{key}` is missing; expected {expected}");
            self.problems.insert(key.to_owned(), problem);
        }
    }

    /// A path.
    pub fn path(&mut self, key: &'static str) -> Option<PathBuf> {
        let path: PathBuf = self.parse(key, "a path in quotes")?;
        let folder = self.path.parent().filter(|_| !self.flags.contains_key(key));
        Some(folder.unwrap_or(Path::new("")).join(path))
    }

    /// A required path.
    pub fn required_path(&mut self, key: &'static str) -> PathBuf {
        self.require(key, "a path");
        self.path(key).unwrap_or_default()
    }

    /// A number in `range`.
    pub fn number<T>(&mut self, key: &'static str, range: RangeInclusive<u64>) -> Option<T>
    where
        T: TryFrom<u64>,
    {
        let expected = match range.end() {
            &u64::MAX => format!("at least {}", range.start()),
            end => format!("{} to {end}", range.start()),
        };
        self.convert(key, &expected, |value| {
            let number = u64::try_from(value.as_integer()?).ok()?;
            T::try_from(Some(number).filter(|number| range.contains(number))?).ok()
        })
    }

    /// A duration in milliseconds.
    pub fn millis(&mut self, key: &'static str, range: RangeInclusive<u64>) -> Option<Duration> {
        self.number(key, range).map(Duration::from_millis)
    }

    /// `true` or `false`.
    pub fn switch(&mut self, key: &'static str) -> Option<bool> {
        self.convert(key, "true or false", Value::as_bool)
    }

    /// The addresses of the layout servers.
    pub fn layout(&mut self) -> Vec<Address> {
        let parse = |value: &Value| value.as_str()?.parse().ok();
        let list = self.convert("layout", "a list of host:port", |value| {
            value.as_array()?.iter().map(parse).collect()
        });
        list.unwrap_or_default()
    }

    /// The name of the server.
    pub fn name(&mut self) -> ServerName {
        let expected = "1 to 63 of a-z, 0-9, `-` and `.`, with `@REGION` if it has a place, as in its certificate";
        self.required("name", expected, "name")
    }

    fn required<T>(&mut self, key: &'static str, expected: &str, instead: &str) -> T
    where
        T: FromStr<Err: Debug>,
    {
        self.require(key, expected);
        let value = self.parse(key, expected);
        value.unwrap_or_else(|| instead.parse().expect("the replacement is valid"))
    }

    fn parse<T: FromStr>(&mut self, key: &'static str, expected: &str) -> Option<T> {
        self.convert(key, expected, |value| value.as_str()?.parse().ok())
    }

    fn convert<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Option<T> {
        self.known.insert(key);
        let value = self.value(key)?;
        let converted = convert(value);
        if converted.is_none() {
            let problem = format!("{}`{key}` is {value}; expected {expected}", self.place(key));
            self.problems.insert(key.to_owned(), problem);
        }
        converted
    }

    fn value(&self, key: &str) -> Option<&Value> {
        self.flags.get(key).or_else(|| self.file.get(key))
    }

    /// The line of a key in the file, for messages.
    fn place(&self, key: &str) -> String {
        let is_here = |line: &str| {
            let rest = line.trim_start().strip_prefix(key);
            rest.is_some_and(|rest| rest.trim_start().starts_with('='))
        };
        match self.text.lines().position(is_here) {
            Some(index) if !self.flags.contains_key(key) => format!("line {}: ", index + 1),
            _ => String::new(),
        }
    }
}

/// Settings of every server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServerSettings {
    /// Name, as in the certificate.
    pub name: ServerName,
    /// Address to listen on.
    pub listen: Address,
    /// Address for metrics and health checks.
    pub admin: Option<SocketAddr>,
    /// Layout servers.
    pub layout: Vec<Address>,
    /// Files of the certificate.
    pub files: CredentialFiles,
    /// Connections per client name.
    pub client_connections: Option<usize>,
    /// File of the audit log.
    pub audit: Option<PathBuf>,
}

impl ServerSettings {
    /// Reads the keys of every server. `certs = DIR` stands for `ca`, `cert` and `key`, with the
    /// file names of `milonga certs`.
    pub fn read(keys: &mut SettingsReader) -> Self {
        let name = keys.name();
        let certs = keys.path("certs");
        let [ca, cert, key] = ["ca", "cert", "key"].map(|key| keys.path(key));
        if certs.is_none() && [&ca, &cert, &key].contains(&&None) {
            let expected = "a directory with `ca.pem`, `NAME.pem` and `NAME.key`, \
                or all of `ca`, `cert` and `key`";
            keys.require("certs", expected);
        }
        if certs.is_some() && ca.is_some() && cert.is_some() && key.is_some() {
            tracing::warn!("`certs` has no effect, since `ca`, `cert` and `key` are set");
        }
        let certs = certs.unwrap_or_default();
        Self {
            listen: keys.required("listen", "host:port", "host:0"),
            admin: keys.convert("admin", "ip:port, or a port", parse_admin),
            layout: keys.layout(),
            files: CredentialFiles {
                certificate: cert.unwrap_or_else(|| certs.join(format!("{name}.pem"))),
                key: key.unwrap_or_else(|| certs.join(format!("{name}.key"))),
                authorities: ca.unwrap_or_else(|| certs.join("ca.pem")),
            },
            client_connections: keys.number("client-connections", 1..=u64::MAX),
            audit: keys.path("audit"),
            name,
        }
    }
}

/// Parses an address, or a port of the loopback address, which keeps the endpoint private.
fn parse_admin(value: &Value) -> Option<SocketAddr> {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned);
    let port = text
        .parse()
        .map(|port: u16| (Ipv4Addr::LOCALHOST, port).into());
    port.ok().or_else(|| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"name = "u-1"
listen = "127.0.0.1:7001"
certs = "certs"
"#;

    fn reader(text: &str, flags: &str) -> Result<SettingsReader, InvalidSettings> {
        let flags = flags.parse().unwrap();
        SettingsReader::new(Path::new("/c/u.toml"), text.to_owned(), flags)
    }

    fn server(more: &str, flags: &str) -> ServerSettings {
        let reader = reader(&format!("{FILE}{more}"), flags).unwrap();
        reader.read(ServerSettings::read).unwrap()
    }

    /// Each error is one line with the file, and the line of the key if it has one.
    fn refused(text: &str, flags: &str) -> String {
        let read = reader(text, flags).and_then(|reader| {
            reader.read(|keys| {
                keys.switch("map");
                keys.number::<u32>("streams-max", 64..=100);
                keys.millis("confirm-ms", 1..=u64::MAX);
                ServerSettings::read(keys)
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
            ("map = 1", "`map` is 1; expected true or false"),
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
        let why = refused(&format!("{FILE}map = true\n"), "map = 1");
        assert!(why.starts_with("/c/u.toml: `map` is 1; "), "{why}");
    }

    #[test]
    fn all_problems_are_named_at_once() {
        let why = refused("name = \"Ü\"\ncolour = 1\nmap = 1\n", "");

        for words in [
            "line 1: `name` is \"Ü\"; expected 1 to 63 of",
            "; also line 2: unknown key `colour`",
            "`map` is 1",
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
