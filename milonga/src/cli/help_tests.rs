//! Walks the tree of commands: everything that is accepted is shown and described in `--help`.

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
        || argument.get_possible_values().iter().any(is_hidden)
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
