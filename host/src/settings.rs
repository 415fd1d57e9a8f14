//! Settings of servers and clients: the keys of a TOML file, overridden by flags.
//!
//! Keys have hyphens, in the file as on the command line. Paths in a file are relative to its
//! folder. One error names every key that is unknown, missing or invalid.
//!
//! A server declares its settings once, as the fields of a struct that derives both `clap::Parser`
//! and serde's traits. [`SettingsReader::section`] fills such a struct, and the types of its fields
//! check the values. This crate knows only serde's half, so that clients compile no clap.

mod section;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use toml::de::DeTable;
use toml::{Table, Value};

pub use self::values::{InRange, SettingPath};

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

/// Parses `text`, the content of the file at `path`.
///
/// # Errors
/// The text is not TOML. The error names the line without quoting it, since it may have a secret.
pub fn parse_table(path: &Path, text: &str) -> Result<Table, InvalidSettings> {
    text.parse().map_err(|error: toml::de::Error| {
        let line = line_at(text, error.span().unwrap_or_default().start);
        let why = error.message().replace('\n', " ");
        InvalidSettings(format!("{}: line {line}: {why}", path.display()))
    })
}

/// The number of the line of `text` that has the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    text.get(..offset).unwrap_or_default().matches('\n').count() + 1
}

impl SettingsReader {
    /// Parses `text`, the content of the file at `path`, or nothing. Flags override it.
    ///
    /// # Errors
    /// The text is not TOML.
    pub fn new(path: &Path, text: String, flags: Table) -> Result<Self, InvalidSettings> {
        let file = parse_table(path, &text)?;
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

    /// Reports the value of `key` as invalid.
    fn refuse(&mut self, key: &str, why: &str) {
        let value = self.value(key).map_or_default(Value::to_string);
        let problem = format!("{}`{key}` is {value}; {why}", self.place(key));
        self.problems.insert(key.to_owned(), problem);
    }

    /// The folder at which a relative path starts: that of the file, unless a flag gave the path.
    fn folder_of(&self, key: &str) -> &Path {
        let folder = self.path.parent().filter(|_| !self.flags.contains_key(key));
        folder.unwrap_or(Path::new(""))
    }

    fn value(&self, key: &str) -> Option<&Value> {
        self.flags.get(key).or_else(|| self.file.get(key))
    }

    /// The line of a key in the file, for messages.
    fn place(&self, key: &str) -> String {
        let (table, _) = DeTable::parse_recoverable(&self.text);
        match table.get_ref().get_key_value(key) {
            Some((found, _)) if !self.flags.contains_key(key) => {
                format!("line {}: ", line_at(&self.text, found.span().start))
            }
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, serde::Deserialize)]
    #[serde(default)]
    struct Example {
        dir: SettingPath,
        size: Option<InRange<1, 9>>,
    }

    /// Regression: a search for the key found it inside a string, and missed it in quotes.
    #[test]
    fn a_problem_names_the_line_of_its_key() {
        let text = "dir = '''\nsize = 1\n'''\n\"size\" = 'large'\n[extra]\n";
        let reader = SettingsReader::new(Path::new("f"), text.to_owned(), Table::new()).unwrap();

        let read = reader.read(SettingsReader::section::<Example>);

        let problems = read.unwrap_err().to_string();
        assert!(problems.contains("line 4: `size` is"), "{problems}");
        assert!(
            problems.contains("line 5: unknown key `extra`"),
            "{problems}"
        );
    }
}
