//! Walks the tree of commands: everything that is accepted is shown and described in `--help`.

use std::path::{Path, PathBuf};

use clap::builder::PossibleValue;
use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory};

use super::{Cli, help};

/// Collects the findings of `check` in `command` and all commands below it, with their paths.
fn walk(
    command: &Command,
    above: &str,
    check: &mut impl FnMut(&Command, &str) -> Vec<String>,
) -> Vec<String> {
    let path = format!("{above}{} ", command.get_name());
    let mut findings: Vec<String> = check(command, &path)
        .iter()
        .map(|finding| format!("{path}{finding}"))
        .collect();
    for below in command.get_subcommands() {
        findings.extend(walk(below, &path, check));
    }
    findings
}

#[track_caller]
fn holds_everywhere(mut check: impl FnMut(&Command, &str) -> Vec<String>) {
    let findings = walk(&Cli::command(), "", &mut check);
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

fn hidden_parts(command: &Command, _path: &str) -> Vec<String> {
    let mut findings: Vec<String> = command
        .get_arguments()
        .filter(|argument| hides_something(argument))
        .map(|argument| format!("hides `{}` or a part of it", argument.get_id()))
        .collect();
    if command.is_hide_set() || command.get_aliases().next().is_some() {
        findings.push("is hidden, or has a hidden alias".to_owned());
    }
    findings
}

fn hides_something(argument: &Arg) -> bool {
    let is_hidden =
        |value: &PossibleValue| value.is_hide_set() || value.get_name_and_aliases().count() > 1;
    argument.is_hide_set()
        || argument.is_hide_short_help_set()
        || argument.is_hide_long_help_set()
        || argument.is_hide_default_value_set()
        || argument.is_hide_possible_values_set()
        || argument.is_hide_env_set()
        || argument.get_all_aliases() != argument.get_visible_aliases()
        || argument.get_all_short_aliases() != argument.get_visible_short_aliases()
        // The values of a switch are only the ways in which its variable says yes and no.
        || argument.get_action().takes_values()
            && argument.get_possible_values().iter().any(is_hidden)
}

/// Clap finds contradictions only in a built command.
#[test]
fn every_command_is_well_formed() {
    Cli::command().debug_assert();
}

#[test]
fn no_command_flag_value_or_alias_is_hidden() {
    holds_everywhere(hidden_parts);
}

#[test]
fn each_way_of_hiding_is_found() {
    let command = || Command::new("inner");
    let flag = || Arg::new("flag").long("flag");
    for inner in [
        command().hide(true),
        command().alias("other"),
        command().arg(flag().hide(true)),
        command().arg(flag().hide_short_help(true)),
        command().arg(flag().hide_long_help(true)),
        command().arg(flag().alias("other")),
        command().arg(flag().short_alias('o')),
        command().arg(flag().value_parser([PossibleValue::new("a").hide(true)])),
        command().arg(flag().value_parser([PossibleValue::new("a").alias("b")])),
    ] {
        let outer = Command::new("outer").subcommand(inner);
        assert_eq!(walk(&outer, "", &mut hidden_parts).len(), 1, "{outer:?}");
    }
}

#[test]
fn every_command_and_argument_is_described() {
    holds_everywhere(|command, _| {
        let mut findings: Vec<String> = command
            .get_arguments()
            .filter(|argument| argument.get_help().is_none())
            .map(|argument| format!("does not describe `{}`", argument.get_id()))
            .collect();
        if command.get_about().is_none() {
            findings.push("has no summary".to_owned());
        }
        findings
    });
}

/// Pages with headings have a template of their own, which could leave something out.
#[test]
fn every_command_has_a_page_with_its_commands_its_flags_and_an_example() {
    let mut milonga = help::with_headings(Cli::command());
    holds_everywhere(|command, path| {
        let words = path.split_whitespace().chain(["--help"]);
        let shown = milonga.try_get_matches_from_mut(words).unwrap_err();
        assert_eq!(shown.kind(), ErrorKind::DisplayHelp, "{shown}");
        let page = shown.to_string();
        let flags = command
            .get_arguments()
            .filter_map(Arg::get_long)
            .map(|flag| format!("--{flag}"));
        command
            .get_subcommands()
            .map(|below| format!("\n  {} ", below.get_name()))
            .chain(flags)
            .chain([format!("Usage: {path}"), "Example:".to_owned()])
            .filter(|expected| !page.contains(expected))
            .map(|expected| format!("does not show {expected:?}"))
            .collect()
    });
}

/// An action that is only a value has no help page. Shells and levels of access are no actions.
#[test]
fn no_action_is_a_positional_value() {
    holds_everywhere(|command, _| {
        command
            .get_positionals()
            .filter(|it| {
                !it.get_possible_values().is_empty()
                    && !["shell", "access"].contains(&it.get_id().as_str())
            })
            .map(|argument| format!("needs subcommands for `{}`", argument.get_id()))
            .collect()
    });
}

/// The commands and flags that `text` quotes, and that do not exist.
fn missing_commands(milonga: &Command, text: &str) -> Vec<String> {
    let is_missing = |quoted: &&str| {
        let mut words = quoted.split_whitespace().skip(1).peekable();
        let mut path = vec![milonga];
        while let Some(below) = words.peek().and_then(|it| path.last()?.find_subcommand(it)) {
            path.push(below);
            words.next();
        }

        let is_plain = |word: &&str| word.chars().all(|it| it.is_ascii_lowercase() || it == '-');
        let lacks_command = path.last().is_some_and(|it| it.has_subcommands())
            && words
                .peek()
                .is_some_and(|it| is_plain(it) && !it.starts_with('-'));
        let flags = words.filter_map(|it| it.strip_prefix("--")?.split('=').next());
        let mut flags = flags
            .filter(is_plain)
            .filter(|it| !["", "help", "version"].contains(it));
        let known = path.iter().flat_map(|it| it.get_arguments());
        let known: Vec<_> = known.filter_map(Arg::get_long).collect();
        lacks_command || flags.any(|flag| !known.contains(&flag))
    };

    let quotes = text
        .split("`milonga ")
        .skip(1)
        .filter_map(|it| it.split_once('`'));
    let commands: Vec<_> = quotes.map(|(it, _)| format!("milonga {it}")).collect();
    commands
        .iter()
        .map(String::as_str)
        .filter(is_missing)
        .map(str::to_owned)
        .collect()
}

/// The files below `folder` that make the program, its libraries or its documentation.
fn product_files(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder)
        .unwrap()
        .map(|it| it.unwrap().path());
    let kept = entries.filter(|path| {
        let name = path.file_name().unwrap().to_string_lossy();
        !(name.starts_with('.') || name.contains("test") || name == "target" || path.is_symlink())
    });
    kept.flat_map(|path| match path.extension().and_then(|it| it.to_str()) {
        _ if path.is_dir() => product_files(&path),
        Some("rs" | "md" | "js" | "yml") => vec![path],
        _ => vec![],
    })
    .collect()
}

/// An error, the status or a page must not send its reader to a command that does not exist.
#[test]
#[cfg(all(
    feature = "etcd",
    feature = "kafka",
    feature = "http",
    feature = "console"
))]
fn every_command_that_a_text_recommends_exists_with_its_flags() {
    let milonga = Cli::command();
    let made_up = "`milonga dev --tls`, `milonga node add`, `milonga node remove {name} --plan`";
    assert_eq!(missing_commands(&milonga, made_up).len(), 2);

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let findings = product_files(&root).into_iter().flat_map(|path| {
        let text = std::fs::read_to_string(&path).unwrap();
        let missing = missing_commands(&milonga, &text.replace("///", "").replace("//!", ""));
        missing
            .into_iter()
            .map(move |it| format!("{}: {it}", path.display()))
    });

    let findings: Vec<_> = findings.collect();
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
