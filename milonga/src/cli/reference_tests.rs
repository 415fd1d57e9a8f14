//! `docs/configuration.md`, generated from the code: keys, defaults and descriptions are those of
//! the flags, and the valid values are those that a server names when it refuses another one.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory};
use milonga_client::{ClusterConfig, Options};
use milonga_host::SettingsReader;
use toml::Table;

use super::Cli;
use crate::serve::{self, ServerRole, runtime};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/configuration.md");

const HEAD: &str = "# Configuration

This page is generated from the code (`MILONGA_UPDATE_DOCS=1 cargo test -p milonga --lib reference`).

The keys for servers are those of [separate servers](servers.md). Those of [the file of `milonga start`](machines.md#a-configuration-file) are the flags in its `--help`.
Separate front ends and [the console](console.md) have only flags. [Users and grants](users.md#requiring-logins) explains those for logins and certificates.

A server reads a TOML file (`--config FILE`). Each key is also a flag, and flags override the file. Paths in a file are relative to its folder. A server
with an unknown key or an invalid value does not start. [`deploy/config/`](../deploy/config/) has an example of each file. Certificates are reloaded while
a server runs; other changes need a restart, which starts a new term and loses no data.

Other pages explain the keys for [ports](ports.md), [quotas](security.md#restricting-clients), [removed units](operations.md#removed-units) and
[leases of the end](regions.md#latency). A *scrub* slowly reads all records of a log unit, to find damage while other copies still exist.
";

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

fn row(page: &mut String, cells: [&str; 4]) {
    let [key, value, default, what] = cells;
    writeln!(page, "| `{key}` | {value} | {default} | {what} |").unwrap();
}

fn table(page: &mut String, server: ServerRole, keys: &[&Arg]) {
    let missing = refusal(server, "");
    page.push_str("\n| key | value | default | meaning |\n|---|---|---|---|\n");
    for key in keys {
        let name = key.get_long().unwrap();
        let refused = refusal(server, &format!("{name} = 0.5"));
        let (_, expected) = refused.split_once("is 0.5; expected ").unwrap();
        let value = expected.split("; also").next().unwrap();
        let default = match key.get_default_values() {
            [default] => default.to_str().unwrap(),
            _ if missing.contains(&format!("`{name}` is missing")) => "required",
            _ => "",
        };
        let what = key.get_help().unwrap().to_string();
        row(page, [name, value, default, &what]);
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
    let commands = SERVERS
        .map(|(server, title)| (server, title, cli.find_subcommand(server.as_str()).unwrap()));
    let shared = commands
        .iter()
        .map(|(_, _, command)| names(command))
        .reduce(|all, some| &all & &some)
        .unwrap();
    let is_shared = |key: &&Arg| shared.contains(key.get_long().unwrap());

    let mut page = HEAD.to_owned();
    page.push_str("\n## All servers\n");
    let (server, _, command) = &commands[0];
    let all: Vec<&Arg> = keys(command).into_iter().filter(is_shared).collect();
    table(&mut page, *server, &all);
    for (server, title, command) in &commands {
        let own: Vec<&Arg> = keys(command)
            .into_iter()
            .filter(|key| !is_shared(key))
            .collect();
        write!(page, "\n## {title}\n\n`milonga {}`\n", server.as_str()).unwrap();
        table(&mut page, *server, &own);
    }
    page.push_str(CLIENTS);
    page.push_str("\n| key | value | default | meaning |\n|---|---|---|---|\n");
    for cells in of_clients() {
        row(&mut page, cells.each_ref().map(String::as_str));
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

#[test]
fn the_reference_of_the_configuration_is_what_the_code_says() {
    let made = page();
    if std::env::var_os("MILONGA_UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, &made).unwrap();
    }
    let there = std::fs::read_to_string(PAGE).unwrap_or_default();
    let old = there
        .lines()
        .zip(made.lines())
        .find(|(old, new)| old != new);
    assert!(
        there == made,
        "docs/configuration.md is outdated: {old:?}; the page says how to generate it"
    );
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
