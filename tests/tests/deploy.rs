//! Checks of `deploy/` against the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Metric names (`milonga_…`) in `text`, without the suffixes of histogram series.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let of_a_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = text
        .split(|c| !of_a_name(c))
        .filter(|word| word.starts_with("milonga_"));
    let ends = ["_bucket", "_sum", "_count"];
    let bare = words.map(|word| {
        ends.iter()
            .find_map(|end| word.strip_suffix(end))
            .unwrap_or(word)
    });
    bare.map(str::to_owned).collect()
}

fn sources(folder: &Path, found: &mut String) {
    for entry in fs::read_dir(folder).expect("a folder of the repository is readable") {
        let path = entry.expect("so is what lies in it").path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|end| end == "rs") {
            found.push_str(&fs::read_to_string(&path).expect("and its text"));
        }
    }
}

/// An alert on a metric that does not exist never fires.
#[test]
fn alerts_and_boards_ask_for_metrics_that_there_are() {
    let mut code = String::new();
    for package in [
        "archive",
        "node",
        "host",
        "sequencer",
        "logunit",
        "layout",
        "client",
        "objects",
        "store",
        "frontends/server",
        "frontends/console",
        "frontends/http",
        "frontends/etcd",
        "frontends/kafka",
        "milonga",
    ] {
        sources(&root().join(package).join("src"), &mut code);
    }
    let counted = metrics_in(&code);
    for file in ["prometheus/alerts.yml", "grafana/milonga.json"] {
        let text = fs::read_to_string(root().join("deploy").join(file)).expect("it is there");
        let asked = metrics_in(&text);
        assert!(asked.len() > 5, "{file}");
        let missing: Vec<_> = asked.difference(&counted).collect();
        assert!(missing.is_empty(), "{file} asks for {missing:?}");
    }
}
