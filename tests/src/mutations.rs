//! Mutation testing of guards: `tests/mutations.toml` has edits that each remove one guard, and the
//! test that fails without it.
//!
//! All edits go into one copy of the sources, so that one build is enough. The function around an
//! edit gets a second body, which runs in processes that start with the number of the edit in
//! [`SWITCH`]:
//!
//! ```text
//! fn seal(…) { … }   ─▶   fn seal(…) { if is("7") { … edited … } else { … } }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The environment variable with the number of the edit that is active in a process.
pub const SWITCH: &str = "MILONGA_MUTATION";

/// The contents of `tests/mutations.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutations {
    /// Hazards without a mutation, with the reason.
    pub without: BTreeMap<String, String>,
    /// The mutations.
    #[serde(rename = "mutation")]
    pub all: Vec<Mutation>,
}

/// An edit that removes one guard.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutation {
    /// Hazards that the guard prevents (`docs/design/hazards.md`).
    pub hazards: BTreeSet<String>,
    /// The guard, in words.
    pub guard: String,
    /// The package of the test that fails without the guard.
    pub package: String,
    /// The test binary, as for `cargo test`: `--lib`, or `--test NAME`.
    pub target: Vec<String>,
    /// The edited file.
    pub file: String,
    /// The original code. It occurs once, in the body of a function.
    pub old: String,
    /// The code that replaces it.
    pub new: String,
    /// The name of the test.
    pub test: String,
}

impl Mutations {
    /// Reads the list.
    ///
    /// # Errors
    /// If the file cannot be read or parsed.
    pub fn read() -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(root().join("tests/mutations.toml"))?;
        Ok(toml::from_str(&text)?)
    }
}

impl Mutation {
    /// The folder of the package, as the workspace's manifest gives it. A package that no other one
    /// depends on is not listed there, and is named like its folder.
    ///
    /// # Errors
    /// If the manifest cannot be read or parsed.
    pub fn folder(&self) -> anyhow::Result<PathBuf> {
        let manifest: toml::Table = std::fs::read_to_string(root().join("Cargo.toml"))?.parse()?;
        let listed = manifest["workspace"]["dependencies"]
            .get(&self.package)
            .and_then(|package| package.get("path")?.as_str());
        Ok(root().join(listed.unwrap_or(&self.package)))
    }

    /// The name that cargo gives to the test binary.
    pub fn binary(&self) -> String {
        match self.target.as_slice() {
            [_, name] => name.clone(),
            _ => self.package.replace('-', "_"),
        }
    }

    /// Finds the function body around the edit, and the edit itself, in `text`.
    fn place(&self, text: &str) -> Result<(Range<usize>, Range<usize>), String> {
        let places: Vec<usize> = text.match_indices(&self.old).map(|(at, _)| at).collect();
        let [start] = places[..] else {
            let guard = &self.guard;
            let count = places.len();
            return Err(format!(
                "`{guard}`: `old` stands there {count} times, not once"
            ));
        };
        let place = start..start + self.old.len();
        let body = body_around(text, &place)
            .ok_or_else(|| format!("`{}`: `old` lies in no function's body", self.guard))?;
        let signature = text[..body.start].rsplit("fn ").next().unwrap_or_default();
        if signature.contains("-> impl ") {
            return Err(format!(
                "`{}`: two bodies cannot share an `impl` return type; move the guard into a function of its own",
                self.guard
            ));
        }
        Ok((body, place))
    }
}

/// The root of the workspace.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Adds `mutations` to `text`. Each is inactive unless a process is started with its number in
/// [`SWITCH`].
///
/// # Errors
/// The first mutation that does not fit, with the reason.
pub fn add_mutations(text: &str, mutations: &[(usize, &Mutation)]) -> Result<String, String> {
    let mut bodies: BTreeMap<usize, (Range<usize>, String)> = BTreeMap::new();
    for (number, mutation) in mutations {
        let (body, place) = mutation.place(text)?;
        let before = &text[body.start..place.start];
        let after = &text[place.end..body.end];
        let new = &mutation.new;
        let (_, edited) = bodies.entry(body.start).or_insert((body, String::new()));
        edited.push_str(&format!(
            "if {{ static IS: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| \
             std::env::var(\"{SWITCH}\").is_ok_and(|it| it == \"{number}\")); *IS }} {before}{new}{after} else "
        ));
    }
    let mut woven = text.to_owned();
    for (body, edited) in bodies.into_values().rev() {
        let whole = format!("{{ {edited}{} }}", &text[body.clone()]);
        woven.replace_range(body, &whole);
    }
    Ok(woven)
}

/// Finds the body, with its braces, of the innermost function around `place`. The formatter indents
/// the closing brace like the `fn`.
fn body_around(text: &str, place: &Range<usize>) -> Option<Range<usize>> {
    let functions = text[..place.start].rmatch_indices("fn ");
    functions
        .filter_map(|(at, _)| {
            let line = text[..at].rfind('\n').map_or(0, |end| end + 1);
            let before = text[line..at].trim_start();
            let mut words = before.split_whitespace();
            if !words.all(|word| word.starts_with("pub") || word == "async") {
                return None;
            }
            let indent = &text[line..at - before.len()];
            let mut from = line;
            let opens = text[line..].split_inclusive('\n').find_map(|line| {
                from += line.len();
                let own = line.strip_prefix(indent)?;
                let opens = !own.starts_with(' ') && own.ends_with("{\n");
                opens.then_some(from - 2)
            })?;
            let last = format!("\n{indent}}}\n");
            let end = opens + text[opens..].find(&last)? + last.len() - 1;
            Some(opens..end)
        })
        .find(|body| body.start < place.start && place.end < body.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mutation(old: &str, new: &str) -> Mutation {
        Mutation {
            hazards: BTreeSet::new(),
            guard: "a guard".to_owned(),
            package: "milonga-wire".to_owned(),
            target: vec!["--lib".to_owned()],
            file: "wire/src/lib.rs".to_owned(),
            old: old.to_owned(),
            new: new.to_owned(),
            test: "a_test".to_owned(),
        }
    }

    #[test]
    fn each_edit_gets_a_body_of_its_own_and_the_function_keeps_its_first() {
        let text = "impl A {\n    fn a(\n        b: u8,\n    ) -> u8 {\n        b + 1\n    }\n\n    fn c() {}\n}\n";
        let one = mutation("b + 1", "b + 2");
        let other = mutation("+ 1", "- 1");
        let woven = add_mutations(text, &[(3, &one), (4, &other)]).unwrap();

        let bodies: Vec<&str> = woven
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with("b "))
            .collect();
        assert_eq!(bodies, ["b + 2", "b - 1", "b + 1"]);
        assert!(woven.ends_with("    } }\n\n    fn c() {}\n}\n"), "{woven}");
        assert!(woven.contains("it == \"3\"") && woven.contains("it == \"4\""));
    }

    /// It would break the build of all mutations, which no ordinary test run makes.
    #[test]
    fn an_edit_under_an_opaque_return_type_is_refused() {
        let text = "fn a() -> impl Fn() {\n    || b()\n}\n";
        let why = add_mutations(text, &[(0, &mutation("b()", "c()"))]).unwrap_err();
        assert!(why.contains("`impl` return type"), "{why}");
    }

    #[test]
    fn an_edit_that_fits_nowhere_is_named() {
        let text = "const A: u8 = 1;\n\nfn a() {\n    b();\n    b();\n}\n";
        for old in ["c()", "b()", "u8 = 1"] {
            let why = add_mutations(text, &[(0, &mutation(old, ""))]).unwrap_err();
            assert!(why.starts_with("`a guard`"), "{why}");
        }
    }
}
