//! Runs the user documentation: a command that fails, or prints something else than the page shows,
//! fails its test.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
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

/// Runs a page whose front ends get free ports in place of their usual ones.
fn run_with_front_ends(path: &str) {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [etcd, kafka] = listeners.map(|listener| listener.local_addr().unwrap());
    let addresses = [
        ("--etcd --kafka", format!("--etcd {etcd} --kafka {kafka}")),
        ("etcdctl ", format!("etcdctl --endpoints {etcd} ")),
        ("127.0.0.1:9092", kafka.to_string()),
    ];
    let home = tempfile::tempdir().unwrap();
    let machines = Machines {
        root: home.path(),
        addresses: addresses.map(|(said, here)| (said.to_owned(), here)).into(),
        start: &|_, command: &mut Command| command.spawn().unwrap(),
    };
    page::run(path, None, "", &machines);
}

#[test]
fn the_examples_of_the_readme() {
    run_with_front_ends("README.md");
}

#[test]
fn the_first_application() {
    run_with_front_ends("docs/first-application.md");
}

#[test]
fn the_tour() {
    run("docs/tour.md", None, "");
}

#[test]
fn topics_and_groups() {
    run("docs/topics.md", None, "milonga dev");
}

#[test]
fn the_two_write_modes() {
    run("docs/write-modes.md", None, "");
}

#[test]
fn an_object_of_your_own() {
    run("docs/objects.md", None, "milonga dev");
}

/// The guide runs the script that the first application has written, with a login.
#[test]
fn the_first_application_on_three_machines() {
    let sections = [
        ("docs/first-application.md", Some("The application")),
        ("docs/guide.md", None),
    ];
    run_on_machines(&sections, &["1", "2", "3", "4"]);
}

#[test]
fn separate_servers_on_three_machines() {
    let sections = [("docs/servers.md", Some("Three machines"))];
    run_on_machines(&sections, &["1", "2", "3"]);
}

/// Runs pages, or sections of them, with a network namespace for each of `names`.
fn run_on_machines(sections: &[(&str, Option<&str>)], names: &[&str]) {
    let Some(net) = Net::new(names) else {
        return;
    };
    let home = tempfile::tempdir().unwrap();
    let mut addresses = vec![];
    for name in names {
        // Target of copies to that machine, also before its first command.
        std::fs::create_dir(home.path().join(name)).unwrap();
        std::os::unix::fs::symlink(name, home.path().join(net.host(name))).unwrap();
        addresses.push((format!("10.0.0.{name}"), net.host(name)));
    }
    // A page may have these addresses in loops over the machines.
    let first = net.host("1");
    let (network, _) = first.trim_end_matches(".2").rsplit_once('.').unwrap();
    addresses.push(("10.0.0.$N".to_owned(), format!("{network}.$N.2")));
    addresses.push(("10.0.0.$n".to_owned(), format!("{network}.$n.2")));
    let machines = Machines {
        root: home.path(),
        addresses,
        start: &|number, command: &mut Command| {
            net.inside(names[number - 1], || command.spawn().unwrap())
        },
    };
    for &(path, section) in sections {
        page::run(path, section, "", &machines);
    }
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn disk_space() {
    run("docs/disk-space.md", None, "milonga dev");
}

#[test]
fn the_archive() {
    run("docs/archive.md", None, "milonga dev");
}

#[test]
fn old_records_in_object_storage() {
    run("docs/tiering.md", None, "milonga dev");
}

#[test]
fn backups() {
    run("docs/backups.md", None, "milonga dev");
}

#[test]
fn certificates() {
    run("docs/certificates.md", None, "milonga dev");
}

#[test]
fn every_code_that_the_status_may_print_has_a_section() {
    let page = read(&root().join("docs/failures.md"));
    let status = concat!(
        include_str!("../../node/src/status.rs"),
        include_str!("../../node/src/status/front_ends.rs"),
        include_str!("../../node/src/status/issues.rs"),
        include_str!("../../node/src/status/machines.rs")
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
}

/// Each failure is caused, shown and repaired as its section says.
#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn failures_and_their_fixes() {
    let page = read(&root().join("tests/drills.md"));
    let sections: Vec<&str> = page
        .split("\n## ")
        .skip(1)
        .filter(|section| section.contains("\n```console"))
        .filter_map(|section| section.lines().next())
        .collect();
    // Two sections at a time, each on its own cluster. All run before the test fails.
    let mut broken = vec![];
    for some in sections.chunks(2) {
        std::thread::scope(|scope| {
            let tried: Vec<_> = some
                .iter()
                .map(|&section| {
                    let thread =
                        scope.spawn(move || run("tests/drills.md", Some(section), "milonga dev"));
                    (section, thread)
                })
                .collect();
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
    for folder in ["bench", "docs", "docs/design", "tests"] {
        for page in files(folder, "md") {
            let name = page.file_name().unwrap().to_str().unwrap();
            page::check_flags(&format!("{folder}/{name}"));
        }
    }
}

/// Rust on a page is copied from files that are compiled. Only its indentation may differ.
#[test]
fn the_rust_of_the_pages_is_that_of_the_examples() {
    let cinema = [
        "objects/examples/cinema/main.rs",
        "objects/examples/cinema/seats.rs",
        "milonga/tests/own_object.rs",
    ];
    let unindented = |path: &str| {
        let text = read(&root().join(path));
        text.lines().map(str::trim).collect::<Vec<_>>().join("\n")
    };
    for (page, sources) in [
        ("docs/tour.md", &["objects/examples/hello.rs"][..]),
        ("docs/objects.md", &cinema),
    ] {
        let text = unindented(page);
        assert!(text.contains("```rust\n"), "{page} has no Rust");
        for block in text.split("```rust\n").skip(1) {
            let (code, _) = block.split_once("\n```").unwrap();
            let is_copy = sources.iter().any(|path| unindented(path).contains(code));
            assert!(is_copy, "{page} differs from {sources:?}:\n{code}");
        }
    }
}

#[test]
fn links_lead_to_files_and_headings() {
    let mut broken = vec![];
    let folders = [
        ".",
        "bench",
        "docs",
        "docs/design",
        "examples",
        "tests",
        "tests/clients",
    ];
    for page in folders.into_iter().flat_map(|folder| files(folder, "md")) {
        for rest in read(&page).split("](").skip(1) {
            let (link, _) = rest.split_once(')').unwrap();
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => page.clone(),
                file => page.with_file_name(file),
            };
            let is_found = target.exists() && (anchor.is_empty() || has_heading(&target, anchor));
            if !is_found && !link.starts_with("https://") {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_index_lists_every_page() {
    let index = read(&root().join("docs/README.md"));
    for subfolder in ["", "design/"] {
        for file in files(&format!("docs/{subfolder}"), "md") {
            let name = file.file_name().unwrap().to_str().unwrap();
            let name = format!("{subfolder}{name}");
            let is_listed = name == "README.md" || index.contains(&format!("]({name})"));
            assert!(is_listed, "docs/README.md lacks {name}");
        }
    }
}

/// An anchor is its heading in lower case, with hyphens for spaces and without punctuation.
fn has_heading(page: &Path, anchor: &str) -> bool {
    read(page)
        .lines()
        .filter(|line| line.starts_with('#'))
        .any(|line| {
            line.trim_start_matches(['#', ' '])
                .to_lowercase()
                .replace(' ', "-")
                .replace(|it: char| !it.is_alphanumeric() && it != '-', "")
                == anchor
        })
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

fn files(folder: &str, extension: &str) -> Vec<PathBuf> {
    std::fs::read_dir(root().join(folder))
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == extension))
        .collect()
}
