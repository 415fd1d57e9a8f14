//! The configuration file of `milonga start`, whose keys are the flags of that command.
//!
//! The file is turned into further arguments. So a key has the values, the conflicts and the help
//! of its flag, and a new flag is a key at once.
//!
//! ```text
//! require-login = true             --require-login
//! [kafka]
//! listen = "0.0.0.0:9092"          --kafka=0.0.0.0:9092
//! partitions = 8                   --kafka-option=partitions=8
//! [kafka.listeners.outside]
//! listen = "0.0.0.0:29092"         --kafka-listener=outside=0.0.0.0:29092,plaintext
//! plaintext = true
//! ```

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use milonga_host::fs::{check_private, decode_text, open_regular};
use milonga_host::settings::parse_table;
use toml::{Table, Value};

use crate::failure::{Failure, Outcome};
use crate::serve::front_ends::plan::key_of;
use crate::serve::front_ends::role::FrontendKind;
use crate::serve::front_ends::table::FRONT_ENDS;

/// Flags that a file cannot have.
const NO_KEYS: [&str; 5] = ["config", "temporary", "new-cluster", "help", "version"];

/// Adds the keys of the file to `arguments`, if those are `milonga start` with `--config`. Keys
/// that a flag or a variable sets are left out.
pub(super) fn add_keys(
    milonga: impl FnOnce() -> Command,
    mut arguments: Vec<OsString>,
) -> Outcome<Vec<OsString>> {
    if !arguments.iter().any(|it| it == "start") {
        return Ok(arguments);
    }

    // Required flags may be in the file.
    let mut milonga = milonga().ignore_errors(true);
    let matches = milonga.try_get_matches_from_mut(&arguments).ok();
    let given = matches
        .as_ref()
        .and_then(|it| it.subcommand_matches("start"));
    let Some((given, path)) = given.and_then(|it| Some((it, it.get_one::<PathBuf>("config")?)))
    else {
        return Ok(arguments);
    };

    let invalid = |why: String| Failure::usage(format!("{}: {why}", path.display()));
    let opened = open_regular(path).map_err(|why| invalid(why.to_string()))?;
    let text = io::read_to_string(decode_text(&opened)).map_err(|why| invalid(why.to_string()))?;
    let keys = parse_table(path, &text)?;
    if has_secret(&keys) {
        check_private(&opened).map_err(|why| invalid(why.to_string()))?;
    }

    let file = StartFile {
        start: milonga.find_subcommand("start").expect("it was parsed"),
        given,
        keys: &keys,
        folder: path.parent().unwrap_or(Path::new("")),
    };
    for (key, value) in &keys {
        let flags = file.flags_for(key, value).map_err(invalid)?;
        arguments.extend(flags.iter().map(|it| format!("--{it}").into()));
    }
    Ok(arguments)
}

/// True if the file has a join token, or a URL with a login.
fn has_secret(keys: &Table) -> bool {
    let token = keys.get("join").and_then(Value::as_str);
    token.is_some_and(|token| !token.is_empty()) || keys.values().any(has_login)
}

fn has_login(value: &Value) -> bool {
    match value {
        Value::String(text) => text
            .split_once("://")
            .is_some_and(|(_, rest)| rest.contains('@')),
        Value::Array(values) => values.iter().any(has_login),
        Value::Table(keys) => keys.values().any(has_login),
        _ => false,
    }
}

/// Turns keys into flags without their dashes. An error names the key.
struct StartFile<'a> {
    start: &'a Command,
    /// The command line and the variables.
    given: &'a ArgMatches,
    /// The whole file.
    keys: &'a Table,
    /// Relative paths begin here.
    folder: &'a Path,
}

impl StartFile<'_> {
    fn flags_for(&self, key: &str, value: &Value) -> Result<Vec<String>, String> {
        let kind = FRONT_ENDS.iter().find(|kind| kind.name == key);
        if let (Some(kind), Value::Table(keys)) = (kind, value) {
            return self
                .front_end(kind, keys)
                .map_err(|why| format!("[{key}]: {why}"));
        }

        let flag = find_flag(self.start, key)?;
        let flags = self.spell(flag, value)?;
        Ok(if self.is_given(flag) { vec![] } else { flags })
    }

    fn front_end(&self, kind: &FrontendKind, keys: &Table) -> Result<Vec<String>, String> {
        let (command, (option, _)) = ((kind.command)(), kind.option);
        let address = find_flag(self.start, kind.name)?;
        if !keys.contains_key("listen") && !self.is_given(address) {
            return Err(
                "`listen` is missing; expected an address, such as \"0.0.0.0:9092\"".to_owned(),
            );
        }

        let mut flags = vec![];
        for (key, value) in keys {
            match (key.as_str(), kind.listener) {
                ("listen", _) => flags.extend(self.flags_for(kind.name, value)?),
                ("listeners", Some((flag, _))) => {
                    for (name, keys) in value.as_table().ok_or("`listeners` must be a table")? {
                        let listener = self.listener(&command, name, keys);
                        let listener =
                            listener.map_err(|why| format!("the listener `{name}`: {why}"))?;
                        flags.extend(self.unless_given(flag, &listener));
                    }
                }
                _ if *value == Value::Boolean(false) && self.is_on_for_all(key) => {
                    return Err(format!(
                        "`{key}` is on for the whole machine, and cannot be turned off here; set it only for the front ends that need it"
                    ));
                }
                _ => {
                    let spelt = self.spell(find_flag(&command, key)?, value)?;
                    flags.extend(spelt.iter().filter_map(|it| self.unless_given(option, it)));
                }
            }
        }
        Ok(flags)
    }

    /// Returns the listener as `NAME=ADDR,OPTION,…`.
    fn listener(&self, command: &Command, name: &str, keys: &Value) -> Result<String, String> {
        let keys = keys.as_table().ok_or("expected a table")?;
        let listen = keys.get("listen").and_then(Value::as_str);
        let mut parts = vec![format!("{name}={}", listen.ok_or("`listen` is missing")?)];

        for (key, value) in keys.iter().filter(|(key, _)| *key != "listen") {
            match (key.as_str(), value) {
                // The parser of listeners refuses this, with the reason.
                ("require-login", Value::Boolean(false)) => parts.push(format!("{key}=false")),
                _ => parts.extend(self.spell(find_flag(command, key)?, value)?),
            }
        }

        if let Some(part) = parts.iter().find(|it| it.contains(',')) {
            return Err(format!(
                "`{part}` has a comma, which a listener cannot take"
            ));
        }
        Ok(parts.join(","))
    }

    /// Spells `flag` once for each of its values. A switch that is off is left out.
    fn spell(&self, flag: &Arg, value: &Value) -> Result<Vec<String>, String> {
        let key = flag.get_long().unwrap_or_default();
        let text = match (flag.get_action().takes_values(), value) {
            (false, Value::Boolean(is_on)) => {
                return Ok(is_on.then(|| key.to_owned()).into_iter().collect());
            }
            (false, _) => return Err(format!("`{key}` must be true or false")),
            (true, Value::Array(values)) => {
                let each = values.iter().map(|it| self.spell(flag, it));
                return Ok(each.collect::<Result<Vec<_>, _>>()?.concat());
            }
            (true, Value::String(text)) if is_path(flag, text) => {
                self.folder.join(text).display().to_string()
            }
            (true, Value::String(text)) => text.clone(),
            (true, Value::Integer(_) | Value::Boolean(_) | Value::Datetime(_)) => value.to_string(),
            (true, Value::Float(_) | Value::Table(_)) => {
                return Err(format!(
                    "`{key}` must be a text in quotes, or a whole number"
                ));
            }
        };
        Ok(vec![format!("{key}={text}")])
    }

    fn is_on_for_all(&self, key: &str) -> bool {
        self.keys.get(key) == Some(&Value::Boolean(true))
            || find_flag(self.start, key).is_ok_and(|flag| self.is_given(flag))
    }

    fn is_given(&self, flag: &Arg) -> bool {
        let source = self.given.value_source(flag.get_id().as_str());
        source.is_some_and(|it| it != ValueSource::DefaultValue)
    }

    /// Returns `flag=value`, unless the command line has that flag with the same name in its value.
    fn unless_given(&self, flag: &str, value: &str) -> Option<String> {
        let mut given = self.given.get_many::<String>(flag).unwrap_or_default();
        let is_given = given.any(|it| key_of(it) == key_of(value));
        (!is_given).then(|| format!("{flag}={value}"))
    }
}

fn find_flag<'a>(command: &'a Command, key: &str) -> Result<&'a Arg, String> {
    let found = command
        .get_arguments()
        .find(|it| it.get_long() == Some(key));
    found.filter(|_| !NO_KEYS.contains(&key)).ok_or_else(|| {
        format!("there is no key `{key}`; keys are named like the flags in `--help`")
    })
}

/// True for a value of a flag that takes a path, unless it is a URL.
fn is_path(flag: &Arg, text: &str) -> bool {
    let names = flag.get_value_names().unwrap_or_default();
    let mut kinds = names.iter().flat_map(|it| it.split('|'));
    kinds.any(|it| ["FILE", "DIR", "BACKUP"].contains(&it)) && !text.contains(":/")
}

#[cfg(feature = "kafka")]
#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    /// The arguments that `text` adds to `flags`, with `.` for the folder of the file.
    fn added(text: &str, flags: &str) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("machine.toml");
        std::fs::write(&path, text).unwrap();
        let line = format!("milonga start --config {} {flags}", path.display());
        let given: Vec<_> = line.split_whitespace().map(OsString::from).collect();

        let all = add_keys(Cli::command, given.clone()).map_err(|it| it.to_string())?;

        Cli::command().try_get_matches_from(&all).unwrap();
        let added = all[given.len()..].join(" ".as_ref()).into_string().unwrap();
        Ok(added.replace(folder.path().to_str().unwrap(), "."))
    }

    const FILE: &str = r#"
        dir = "data"
        listen = "10.0.0.1:7000"
        peers = ["a:1", "b:1"]
        plaintext = false
        require-login = true
        [kafka]
        listen = "0.0.0.0:9092"
        partitions = 8
        [kafka.listeners.outside]
        listen = "0.0.0.0:29092"
        client-ca = "ca.pem"
    "#;

    #[test]
    fn keys_become_flags_and_paths_begin_at_the_file() {
        assert_eq!(
            added(FILE, "").unwrap(),
            "--dir=./data --kafka=0.0.0.0:9092 \
             --kafka-listener=outside=0.0.0.0:29092,client-ca=./ca.pem \
             --kafka-option=partitions=8 --listen=10.0.0.1:7000 --peers=a:1 --peers=b:1 --require-login"
        );
    }

    #[test]
    fn flags_override_keys() {
        let flags =
            "--dir d --peers c:1 --kafka-option partitions=2 --kafka-listener outside=10.0.0.1:1";

        assert_eq!(
            added(FILE, flags).unwrap(),
            "--kafka=0.0.0.0:9092 --listen=10.0.0.1:7000 --require-login"
        );
    }

    #[test]
    fn a_wrong_key_is_refused_with_its_file_and_its_place() {
        for (text, reason) in [
            ("dri = 'a'", "there is no key `dri`"),
            ("config = 'a'", "there is no key `config`"),
            ("plaintext = 'yes'", "`plaintext` must be true or false"),
            ("[kafka]\npartitions = 2", "[kafka]: `listen` is missing"),
            (
                "[kafka]\nlisten = '0.0.0.0:1'\nquota = 1",
                "[kafka]: there is no key `quota`",
            ),
            (
                "plaintext = true\n[kafka]\nlisten = '0.0.0.0:1'\nplaintext = false",
                "cannot be turned off",
            ),
            ("dir = ", "line 1"),
            ("\njoin = \"secret", "line 2"),
        ] {
            let error = added(text, "").unwrap_err();
            assert!(!error.contains("secret"), "{error}");
            assert!(
                error.contains("machine.toml: ") && error.contains(reason),
                "{error}"
            );
        }
    }
}
