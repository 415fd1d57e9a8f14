//! Runs the user documentation: a command that fails, or prints something else than the page shows,
//! fails its test.

use std::path::Path;
use std::process::Command;

use crate::support::net::Net;
use crate::support::page::{self, Machines};

/// Runs a page, or one section of it, on this machine, with the command `first` in the background.
fn run(path: &str, section: Option<&str>, first: &str) {
    let home = tempfile::tempdir().unwrap();
    let machines = Machines {
        root: home.path(),
        addresses: vec![],
        start: &|_, command: &mut Command| command.spawn().unwrap(),
    };
    page::run(path, section, first, &machines);
}

#[test]
fn the_tour_of_the_readme() {
    run("README.md", None, "");
}

#[test]
fn the_guide_on_one_machine_and_on_three() {
    for section in ["A cluster on this machine", "A first program"] {
        run(
            "docs/guide.md",
            Some(section),
            if section == "A first program" {
                "milonga dev"
            } else {
                ""
            },
        );
    }
    let names = ["1", "2", "3"];
    let Some(net) = Net::new(&names) else {
        return;
    };
    let home = tempfile::tempdir().unwrap();
    let addresses = names.map(|name| {
        // Target of copies to that machine.
        std::os::unix::fs::symlink(name, home.path().join(net.host(name))).unwrap();
        (format!("10.0.0.{name}"), net.host(name))
    });
    let mut addresses = addresses.to_vec();
    // The page has these addresses in loops over the machines.
    let first = net.host("1");
    let (network, _) = first.trim_end_matches(".2").rsplit_once('.').unwrap();
    addresses.push(("10.0.0.$N".to_owned(), format!("{network}.$((N - 1)).2")));
    addresses.push(("10.0.0.$n".to_owned(), format!("{network}.$((n - 1)).2")));
    let machines = Machines {
        root: home.path(),
        addresses,
        start: &|number, command: &mut Command| {
            net.inside(names[number - 1], || command.spawn().unwrap())
        },
    };
    page::run("docs/guide.md", Some("Three machines"), "", &machines);
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn operations() {
    run("docs/operations.md", None, "milonga dev");
}

#[test]
fn security() {
    run("docs/security.md", None, "milonga dev");
}

/// Each failure is caused, shown and repaired as its section says, and every code that `cluster
/// status` may print has a section.
#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn failures_and_their_fixes() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/failures.md");
    let page = std::fs::read_to_string(page).unwrap();
    let status = concat!(
        include_str!("../src/status.rs"),
        include_str!("../src/status/issues.rs")
    );
    let codes = status.split("issue(").skip(1).filter_map(|call| {
        let code = call.trim_start().strip_prefix('"')?;
        Some(code.split_once('"')?.0)
    });
    let missing: Vec<&str> = codes
        .filter(|code| !page.contains(&format!("\n## `{code}`\n")))
        .collect();
    assert!(
        missing.is_empty(),
        "docs/failures.md has no section on {missing:?}"
    );

    let sections = page.split("\n## ").skip(1);
    let sections = sections.filter(|section| section.contains("\n```console"));
    let sections: Vec<&str> = sections
        .filter_map(|section| section.lines().next())
        .collect();
    // Two sections at a time, each on its own cluster. All run before the test fails.
    let mut broken = vec![];
    for some in sections.chunks(2) {
        std::thread::scope(|scope| {
            let tried = some.iter().map(|&section| {
                let thread =
                    scope.spawn(move || run("docs/failures.md", Some(section), "milonga dev"));
                (section, thread)
            });
            let tried: Vec<_> = tried.collect();
            let failed = tried
                .into_iter()
                .filter_map(|(section, thread)| thread.join().err().map(|_| section));
            broken.extend(failed);
        });
    }
    assert!(broken.is_empty(), "see above: {broken:?}");
}

/// Commands that take long or need other machines are not run, but they and their flags must exist.
#[test]
fn commands_that_are_not_run_are_spelt_right() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    for page in std::fs::read_dir(docs).unwrap() {
        let path = page.unwrap().path();
        if path.extension().is_some_and(|end| end == "md") {
            let name = path.file_name().unwrap().to_str().unwrap();
            page::check_flags(&format!("docs/{name}"));
        }
    }
}

/// The program in the guide is the example, which is compiled.
#[test]
fn the_program_in_the_guide_is_the_example() {
    let guide = include_str!("../../docs/guide.md");
    let (_, code) = guide.split_once("```rust\n").unwrap();
    let (code, _) = code.split_once("```").unwrap();
    let example = include_str!("../../objects/examples/shop.rs");
    assert!(example.contains(code), "{code}");
}
