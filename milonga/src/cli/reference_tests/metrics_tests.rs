//! `docs/metrics.md`, generated from the calls in the workspace that describe a metric.
//!
//! It reads source files, since no single process has all metrics, and many appear only with their
//! first event.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use super::check_page;

const HEAD: &str = "# Metrics

A process serves these at `/metrics` of its `admin` address; [Monitoring](monitoring.md) has alerts for them. Those of servers have the label `server`.
A histogram whose name does not end in `_seconds` is exported as a summary. Each process also has Prometheus' usual `process_…` metrics.
This page is generated from the code (`MILONGA_UPDATE_DOCS=1 cargo test -p milonga --lib reference`).

| metric | type | meaning |
|---|---|---|
";

const KINDS: [&str; 3] = ["counter", "gauge", "histogram"];
const PREFIXES: [&str; 3] = ["milonga_", "etcd_", "grpc_"];
/// Folders without code of the product.
const SKIPPED: [&str; 5] = ["target", "tests", "bench", "benches", "examples"];
/// Name and meaning of each counter that the code does not describe.
const UNDESCRIBED: [(&str, &str); 1] = [("milonga_failed_logins_total", "Failed logins.")];

/// The Rust files below `folder`, without their tests.
fn sources(folder: &Path) -> Vec<String> {
    let mut found = vec![];
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        let is_rust = path.extension().is_some_and(|end| end == "rs");
        if path.is_dir() && !name.starts_with('.') && !SKIPPED.contains(&name) {
            found.extend(sources(&path));
        } else if is_rust && !name.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            found.extend(text.split("\nmod tests {").next().map(str::to_owned));
        }
    }
    found
}

/// The text that `scope` has last bound to the constant or variable `name`.
fn bound_text<'a>(scope: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = scope
        .rsplit_once(&format!("const {name}: &str = \""))
        .or_else(|| scope.rsplit_once(&format!("let {name} = \"")))?;
    rest.split('"').next()
}

/// The text of the first argument in `code`, and the code behind that argument. A name is looked up
/// in `scopes`, in their order.
fn text_argument<'a>(code: &'a str, scopes: [&'a str; 2]) -> Option<(&'a str, &'a str)> {
    let code = code.trim_start_matches([',', ' ', '\n']);
    if let Some(literal) = code.strip_prefix('"') {
        return literal.split_once('"');
    }
    let (name, rest) = code.split_once([',', ')'])?;
    let text = scopes.iter().find_map(|scope| bound_text(scope, name))?;
    Some((text, rest))
}

/// The name of the metric in each call that begins with `opening`, and the text of the next
/// argument. Constants that `source` lacks are looked up in `all`.
fn calls<'a>(source: &'a str, opening: &str, all: &'a str) -> Vec<(&'a str, Option<&'a str>)> {
    let mut found = vec![];
    for (start, _) in source.match_indices(opening) {
        let (before, arguments) = source.split_at(start + opening.len());
        let is_constant = arguments.trim_start().starts_with(char::is_uppercase);
        let scopes = [before, if is_constant { all } else { "" }];
        if let Some((name, rest)) = text_argument(arguments, scopes)
            && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        {
            let next = text_argument(rest, [before, ""]);
            found.push((name, next.map(|(text, _)| text)));
        }
    }
    found
}

#[test]
fn the_reference_of_the_metrics_is_what_the_code_says() {
    let sources = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    let all = sources.concat();
    let undescribed = UNDESCRIBED.map(|(name, meaning)| (name, ("counter", meaning)));
    let mut described = BTreeMap::from(undescribed);
    let mut recorded = vec![];
    for source in &sources {
        for kind in KINDS {
            recorded.extend(calls(source, &format!("{kind}!("), &all));
            // The last two are methods of `ServerMetrics`.
            let openings = ["describe_KIND!(", ".KIND(", ".KIND_of("];
            for opening in openings {
                for (name, meaning) in calls(source, &opening.replace("KIND", kind), &all) {
                    described.insert(name, (kind, meaning.expect(name)));
                }
            }
        }
    }

    for (name, _) in recorded {
        assert!(described.contains_key(name), "{name} has no description");
    }
    let mut page = HEAD.to_owned();
    for (name, (kind, meaning)) in described {
        writeln!(page, "| `{name}` | {kind} | {meaning} |").unwrap();
    }
    check_page("metrics.md", &page);
}
