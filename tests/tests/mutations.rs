//! Checks of `tests/mutations.toml` against the sources and the hazards. The binary `mutations`
//! runs the tests themselves.

use std::collections::BTreeSet;
use std::path::Path;

use tests::mutations::{Mutations, add_mutations, root};

/// True if a file below `folder` contains `text`.
fn is_in(folder: &Path, text: &str) -> bool {
    let entries = std::fs::read_dir(folder).expect("a package's folder is readable");
    entries
        .map(|entry| entry.expect("and so is what it lists").path())
        .any(|path| {
            if path.is_dir() {
                return is_in(&path, text);
            }
            std::fs::read_to_string(&path).is_ok_and(|file| file.contains(text))
        })
}

/// An edit that no longer fits removes nothing.
#[test]
fn every_edit_fits_its_file_and_its_test_is_there() {
    let mut wrong = vec![];
    for mutation in Mutations::read().unwrap().all {
        let text = std::fs::read_to_string(root().join(&mutation.file)).unwrap_or_default();
        wrong.extend(add_mutations(&text, &[(0, &mutation)]).err());
        let guard = &mutation.guard;
        let test = &mutation.test;
        if mutation.old == mutation.new {
            wrong.push(format!("`{guard}`: changes nothing"));
        }
        if !is_in(&mutation.folder().unwrap(), &format!("fn {test}(")) {
            wrong.push(format!(
                "`{guard}`: {} has no test {test}",
                mutation.package
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A hazard whose guard can be removed unnoticed comes back.
#[test]
fn every_hazard_has_a_mutation_or_a_reason_to_have_none() {
    let table = std::fs::read_to_string(root().join("docs/design/hazards.md")).unwrap();
    let rows = table
        .lines()
        .filter_map(|line| line.strip_prefix("| H"))
        .filter_map(|row| row.split_once(' '));
    let hazards: BTreeSet<String> = rows.map(|(number, _)| format!("H{number}")).collect();
    assert!(hazards.len() >= 50, "the table was not found");

    let mutations = Mutations::read().unwrap();
    let with: BTreeSet<String> = mutations
        .all
        .into_iter()
        .flat_map(|one| one.hazards)
        .collect();
    let without: BTreeSet<String> = mutations.without.into_keys().collect();
    let both: Vec<_> = with.intersection(&without).collect();
    assert!(
        both.is_empty(),
        "these have a mutation and a reason to have none: {both:?}"
    );
    let listed: BTreeSet<String> = with.union(&without).cloned().collect();
    assert_eq!(listed, hazards);
}
