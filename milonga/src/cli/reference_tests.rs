//! `docs/configuration.md`, generated from the code: keys, defaults and descriptions are those of
//! the flags, and the valid values are those that a server names when it refuses another one.

mod metrics_tests;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use clap::builder::PossibleValue;
use clap::{Arg, Command, CommandFactory};
use milonga_client::{ClusterConfig, Options};
use milonga_host::SettingsReader;
use toml::Table;

use super::Cli;
use crate::serve::front_ends::table::FRONT_ENDS;
use crate::serve::{self, ServerRole, runtime};

const HEAD: &str = "# Settings

This page lists the keys of [a machine's file](#a-machine), of [separate servers](#layout-servers) and of [cluster files](#clients), and
[the settings that the cluster stores](#the-cluster). It is generated from the code (`MILONGA_UPDATE_DOCS=1 cargo test -p milonga --lib reference`).

A machine or a server reads a TOML file with `--config FILE`. Each key is also a flag, and flags override the file. Paths in a file are relative to its
folder. A process with an unknown key or an invalid value does not start. Certificates are reloaded while it runs, and other changes need a restart.
A machine's table for a front end takes all flags of that command except `admin`, `min-revision`, and those for an import. There, `listen` has no default.
[Machines](machines.md#a-configuration-file) and [`deploy/config/`](../deploy/config/) have examples.
";

const CLUSTER: &str = "
## The cluster

`milonga cluster set KEY=VALUE` changes these without a restart. [Operating a cluster](operations.md#settings-of-the-cluster) has their defaults.

| setting | meaning |
|---|---|
";

/// Flags of `milonga start` that a machine's file does not have.
const NO_KEYS: [&str; 2] = ["temporary", "new-cluster"];

const CLIENTS: &str = "
## Clients

Commands, front ends and your own programs read a *cluster file*, which says where the cluster is and which certificate to use.
A command takes the file that `--cluster FILE` or the variable `MILONGA_CLUSTER` names. Without those, it takes the first that exists
of `./milonga.toml`, `./milonga-dev/milonga.toml` and `~/.config/milonga/cluster.toml`.
";

/// The servers, with their titles.
const SERVERS: [(ServerRole, &str); 3] = [
    (ServerRole::Layout, "Layout servers"),
    (ServerRole::Sequencer, "Sequencers"),
    (ServerRole::LogUnit, "Log units"),
];

/// The error of a server that is started with the file `text`.
fn refusal(server: ServerRole, text: &str) -> String {
    let settings = SettingsReader::new(Path::new(""), text.to_owned(), Table::new()).unwrap();
    let started = runtime()
        .unwrap()
        .block_on(serve::start(server, settings, None));
    started.err().unwrap().to_string()
}

fn keys(command: &Command) -> Vec<&Arg> {
    let flags = command.get_arguments();
    let keys = flags.filter(|flag| flag.get_id() != "parent" && flag.get_id() != "config");
    keys.filter(|flag| flag.get_long().is_some()).collect()
}

fn names(command: &Command) -> BTreeSet<String> {
    keys(command)
        .into_iter()
        .map(|key| key.get_long().unwrap().to_owned())
        .collect()
}

/// A row of a table of keys.
#[derive(Clone)]
struct KeyRow {
    name: String,
    value: String,
    default: String,
    meaning: String,
}

impl KeyRow {
    fn of(flag: &Arg) -> Self {
        let choices = flag.get_possible_values();
        let value = if !flag.get_action().takes_values() {
            "true or false".to_owned()
        } else if choices.is_empty() {
            flag.get_value_names().unwrap()[0].to_string()
        } else {
            let choices: Vec<_> = choices.iter().map(PossibleValue::get_name).collect();
            choices.join(", ")
        };
        let default = flag.get_default_values().first();
        let default = default.map_or("", |default| default.to_str().unwrap());
        Self {
            name: flag.get_long().unwrap().to_owned(),
            value,
            default: default.to_owned(),
            meaning: flag.get_help().unwrap().to_string(),
        }
    }

    fn is_same_key(&self, other: &Self) -> bool {
        (&self.name, &self.default, &self.meaning) == (&other.name, &other.default, &other.meaning)
    }
}

fn server_rows(server: ServerRole, command: &Command) -> Vec<KeyRow> {
    let missing = refusal(server, "");
    let mut rows: Vec<_> = keys(command).into_iter().map(KeyRow::of).collect();
    for row in &mut rows {
        let refused = refusal(server, &format!("{} = 0.5", row.name));
        let (_, expected) = refused.split_once("is 0.5; expected ").unwrap();
        let value = expected.split("; also").next().unwrap();
        value.clone_into(&mut row.value);
        if row.default.is_empty() && missing.contains(&format!("`{}` is missing", row.name)) {
            "required".clone_into(&mut row.default);
        }
    }
    rows
}

/// The keys at the top of a machine's file. One that a server has, too, gets that server's range.
fn machine_rows(start: &Command, of_servers: &[KeyRow]) -> Vec<KeyRow> {
    let has_table = |name: &str| FRONT_ENDS.iter().any(|kind| name.starts_with(kind.name));
    let rows = keys(start).into_iter().map(KeyRow::of);
    rows.filter(|row| !NO_KEYS.contains(&row.name.as_str()) && !has_table(&row.name))
        .map(|row| {
            let of_server = of_servers.iter().find(|other| other.is_same_key(&row));
            of_server.cloned().unwrap_or(row)
        })
        .collect()
}

fn write_row(page: &mut String, cells: [&str; 4]) {
    let [key, value, default, meaning] = cells.map(|cell| cell.replace('|', "\\|"));
    writeln!(page, "| `{key}` | {value} | {default} | {meaning} |").unwrap();
}

/// Writes a table of the rows that are not in `written` yet, and only names the others.
fn write_table(page: &mut String, rows: Vec<KeyRow>, written: &mut Vec<KeyRow>) {
    let (known, new): (Vec<_>, Vec<_>) = rows
        .into_iter()
        .partition(|row| written.iter().any(|other| other.is_same_key(row)));
    if !new.is_empty() {
        page.push_str("\n| key | value | default | meaning |\n|---|---|---|---|\n");
    }
    for row in &new {
        write_row(page, [&row.name, &row.value, &row.default, &row.meaning]);
    }
    if !known.is_empty() {
        let names: Vec<_> = known.iter().map(|row| format!("`{}`", row.name)).collect();
        writeln!(page, "\nThese keys are as above: {}.", names.join(", ")).unwrap();
    }
    written.extend(new);
}

/// Writes the settings that the help of `milonga cluster set` lists, as `  KEY=VALUE  meaning`.
fn write_cluster_settings(page: &mut String, cli: &Command) {
    let cluster = cli.find_subcommand("cluster").unwrap();
    let set = cluster.find_subcommand("set").unwrap();
    let help = set.get_after_long_help().or(set.get_after_help());
    let help = help.unwrap().to_string();
    let (settings, _) = help.split_once("Example:").unwrap();

    page.push_str(CLUSTER);
    for line in settings.lines().filter(|line| line.contains('=')) {
        let (setting, meaning) = line.trim().split_once("  ").unwrap();
        let setting = setting.replace('|', "\\|");
        writeln!(page, "| `{setting}` | {} |", meaning.trim()).unwrap();
    }
}

/// Keys of cluster files: name, value, default and description.
fn of_clients() -> Vec<[String; 4]> {
    let options = Options::default();
    let own = |cells: [&str; 4]| cells.map(str::to_owned);
    let millis = |key, wait: Duration, what| {
        let wait = wait.as_millis().to_string();
        own([key, "ms", &wait, what])
    };
    vec![
        own([
            "layout",
            "addresses",
            "required",
            "All layout servers; a majority must answer.",
        ]),
        own([
            "ca",
            "file",
            "required",
            "Certificate authority of the cluster.",
        ]),
        own([
            "cert",
            "file",
            "required",
            "Certificate of the client. Its role sets its rights ([security.md](security.md)).",
        ]),
        own(["key", "file", "required", "Key of the certificate."]),
        millis(
            "deadline-ms",
            options.deadline,
            "Timeout of an operation. A request in flight may take a little longer.",
        ),
        millis("call-ms", options.call, "Timeout of a single request."),
        millis(
            "return-after-ms",
            options.return_after,
            "Time that a removed log unit must answer before a control client takes it back.",
        ),
    ]
}

fn page() -> String {
    let cli = Cli::command();
    let servers = SERVERS.map(|(server, _)| {
        let command = cli.find_subcommand(server.as_str()).unwrap();
        server_rows(server, command)
    });
    let mut page = HEAD.to_owned();
    let mut written = vec![];

    page.push_str("\n## A machine\n\nThese are the flags of `milonga start`.\n");
    let rows = machine_rows(cli.find_subcommand("start").unwrap(), &servers.concat());
    write_table(&mut page, rows, &mut written);
    for kind in FRONT_ENDS {
        let name = kind.name;
        writeln!(page, "\n### The table `[{name}]`\n").unwrap();
        writeln!(page, "These are the flags of `milonga {name}`.").unwrap();
        let command = (kind.command)();
        let rows = keys(&command).into_iter().map(KeyRow::of).collect();
        write_table(&mut page, rows, &mut written);
    }
    write_cluster_settings(&mut page, &cli);
    for ((server, title), rows) in SERVERS.into_iter().zip(servers) {
        let name = server.as_str();
        writeln!(page, "\n## {title}\n").unwrap();
        writeln!(page, "These are the flags of `milonga {name}`.").unwrap();
        write_table(&mut page, rows, &mut written);
    }

    page.push_str(CLIENTS);
    page.push_str("\n| key | value | default | meaning |\n|---|---|---|---|\n");
    for cells in of_clients() {
        write_row(&mut page, cells.each_ref().map(String::as_str));
    }
    page.push_str("\n## Flags of every command\n\n| flag | variable | meaning |\n|---|---|---|\n");
    for flag in keys(&cli) {
        let variable = flag
            .get_env()
            .map(|name| format!("`{}`", name.to_string_lossy()));
        let name = flag.get_long().unwrap();
        let what = flag.get_help().unwrap();
        writeln!(
            page,
            "| `--{name}` | {} | {what} |",
            variable.unwrap_or_default()
        )
        .unwrap();
    }
    page
}

/// Compares a page of `docs/` with `made`. With `MILONGA_UPDATE_DOCS` set, it rewrites the page.
#[track_caller]
fn check_page(name: &str, made: &str) {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    if std::env::var_os("MILONGA_UPDATE_DOCS").is_some() {
        std::fs::write(docs.join(name), made).unwrap();
    }
    let there = std::fs::read_to_string(docs.join(name)).unwrap_or_default();
    let old = there
        .lines()
        .zip(made.lines())
        .find(|(old, new)| old != new);
    assert!(
        there == made,
        "docs/{name} is outdated: {old:?}; the page says how to generate it"
    );
}

#[test]
fn the_reference_of_the_configuration_is_what_the_code_says() {
    check_page("configuration.md", &page());
}

/// The keys that an error about an unknown one lists.
fn expected_keys(why: &impl ToString) -> BTreeSet<String> {
    let why = why.to_string();
    let (_, listed) = why.split_once("expected one of ").unwrap();
    let listed = listed.split("; ").next().unwrap().split(", ");
    listed.map(|key| key.trim_matches('`').to_owned()).collect()
}

/// The table of client keys is maintained in this file: it must have all keys, and no others.
#[test]
fn the_reference_has_every_key_of_cluster_files() {
    let why = ClusterConfig::parse("colour = 1".to_owned(), "".as_ref()).unwrap_err();
    let listed = of_clients().into_iter().map(|[key, ..]| key);
    assert_eq!(listed.collect::<BTreeSet<_>>(), expected_keys(&why));
}

/// Each key of a server is a flag, and each flag is a key.
#[test]
fn the_reference_has_every_key_of_servers() {
    let cli = Cli::command();
    for (role, _) in SERVERS {
        let command = cli.find_subcommand(role.as_str()).unwrap();
        let expected = expected_keys(&refusal(role, "colour = 1"));
        assert_eq!(names(command), expected);
    }
}
