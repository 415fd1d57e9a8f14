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

/// The front ends get free ports in place of their usual ones.
#[test]
fn the_examples_of_the_readme() {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [etcd, kafka] = listeners.map(|it| it.local_addr().unwrap());
    let addresses = [
        ("milonga etcd", format!("milonga etcd --listen {etcd}")),
        ("milonga kafka", format!("milonga kafka --listen {kafka}")),
        ("etcdctl", format!("etcdctl --endpoints {etcd}")),
        ("127.0.0.1:9092", kafka.to_string()),
    ];
    let home = tempfile::tempdir().unwrap();
    let machines = Machines {
        root: home.path(),
        addresses: addresses.map(|(said, here)| (said.to_owned(), here)).into(),
        start: &|_, command: &mut Command| command.spawn().unwrap(),
    };
    page::run("README.md", None, "", &machines);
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
    run_three_machines("docs/guide.md", &["1", "2", "3", "4", "5"]);
}

#[test]
fn separate_servers_on_three_machines() {
    run_three_machines("docs/servers.md", &["1", "2", "3"]);
}

/// Runs the section "Three machines" of a page, with a network namespace for each of `names`.
fn run_three_machines(path: &str, names: &[&str]) {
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
    page::run(path, Some("Three machines"), "", &machines);
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn operations() {
    run("docs/operations.md", None, "milonga dev");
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
        include_str!("../../admin/src/status.rs"),
        include_str!("../../admin/src/status/front_ends.rs"),
        include_str!("../../admin/src/status/issues.rs"),
        include_str!("../../admin/src/status/machines.rs")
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
                        scope.spawn(move || run("docs/failures.md", Some(section), "milonga dev"));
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
        "objects/src/types/set.rs",
    ];
    let unindented = |path: &str| {
        let text = read(&root().join(path));
        text.lines().map(str::trim).collect::<Vec<_>>().join("\n")
    };
    for (page, sources) in [
        ("README.md", &["objects/examples/hello.rs"][..]),
        ("docs/guide.md", &["objects/examples/shop.rs"]),
        ("docs/kafka.md", &["store/examples/outbox.rs"]),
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
    for page in [".", "bench", "docs", "docs/design", "findings", "tests"]
        .into_iter()
        .flat_map(|it| files(it, "md"))
    {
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
fn the_indexes_list_every_page_and_every_finding() {
    for (folder, subfolder, extension) in [
        ("docs", "", "md"),
        ("docs", "design/", "md"),
        ("findings", "", "sh"),
    ] {
        let index = read(&root().join(folder).join("README.md"));
        for file in files(&format!("{folder}/{subfolder}"), extension) {
            let name = file.file_name().unwrap().to_str().unwrap();
            let name = format!("{subfolder}{name}");
            let is_listed = name == "README.md" || index.contains(&format!("]({name})"));
            assert!(is_listed, "{folder}/README.md lacks {name}");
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
