//! Headings for the two long lists of commands in `--help`. Clap has headings for flags only.

use clap::Command;

/// Width of help pages on a wide terminal.
pub(super) const COLUMNS_MAX: usize = 110;

/// Headings with the names of their commands. A command that is not named here is listed under
/// "Other commands", and a name that this build lacks is skipped.
type CommandGroups = [(&'static str, &'static [&'static str])];

const MILONGA: &CommandGroups = &[
    ("Try it", &["dev", "demo"]),
    (
        "Read and write",
        &[
            "topic", "group", "txn", "log", "stream", "kv", "lock", "queue", "cursor", "object",
        ],
    ),
    ("Serve other clients", &["etcd", "kafka", "http", "user"]),
    (
        "Run a cluster",
        &["start", "node", "cluster", "archive", "certs"],
    ),
    (
        "Run single servers",
        &["layout", "sequencer", "logunit", "retain"],
    ),
    (
        "Observe",
        &["console", "explain", "inspect", "ready", "bench"],
    ),
];

const CLUSTER: &CommandGroups = &[
    (
        "Observe",
        &["status", "settings", "latency", "layouts", "verify"],
    ),
    (
        "Create and change",
        &["init", "add", "remove", "replace", "set", "relocate"],
    ),
    (
        "After a failure",
        &[
            "heal",
            "repair",
            "rebuild-sequencer",
            "reset-unit",
            "declare-lost",
        ],
    ),
    (
        "Backups and mirrors",
        &["backup", "restore", "accept-restore", "mirror", "promote"],
    ),
];

/// Groups the commands on the pages of `milonga` and `milonga cluster`.
pub(super) fn with_headings(milonga: Command) -> Command {
    group(milonga, MILONGA).mut_subcommand("cluster", |cluster| group(cluster, CLUSTER))
}

fn group(command: Command, groups: &CommandGroups) -> Command {
    let style = command.get_styles().get_header();
    let title = |text: &str| format!("\n{style}{text}:{style:#}\n");
    let mut page = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        page += &title(heading);
        page += &list(
            names
                .iter()
                .filter_map(|name| command.find_subcommand(name)),
        );
    }

    let help = Command::new("help").about("Prints the help of a command");
    let others = command.get_subcommands().filter(|sub| {
        !groups
            .iter()
            .any(|(_, names)| names.contains(&sub.get_name()))
    });
    page += &title("Other commands");
    page += &list(others.chain([&help]));
    page += &title("For every command");
    command.help_template(page + "{options}{after-help}")
}

/// Lets clap align and wrap the names and summaries of `commands`.
fn list<'a>(commands: impl Iterator<Item = &'a Command>) -> String {
    let in_order = commands
        .enumerate()
        .map(|(index, command)| command.clone().display_order(index));
    Command::new("group")
        .subcommands(in_order)
        .disable_help_subcommand(true)
        .max_term_width(COLUMNS_MAX)
        .help_template("{subcommands}")
        .render_help()
        .ansi()
        .to_string()
}
