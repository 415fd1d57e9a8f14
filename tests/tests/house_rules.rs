//! House rules that a machine can check, read from the sources.
//!
//! A rule is a function from a file, or from all files, to its findings. One test per rule runs it
//! over the repository; another gives it a made-up file that breaks it, since a rule that cannot
//! fail guards nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Packages of the workspace that each package may name, in any section of dependencies.
const MAY_DEPEND_ON: &[(&str, &[&str])] = &[
    (
        "bench/load",
        &[
            "milonga-certs",
            "milonga-client",
            "milonga-host",
            "milonga-objects",
            "milonga-wire",
        ],
    ),
    // A program of others.
    ("tests/clients/rust_etcd_client", &[]),
    ("wire", &[]),
    // For certificates in tests.
    ("host", &["milonga-certs", "milonga-wire"]),
    (
        "frontends/console",
        &[
            "milonga-archive",
            "milonga-client",
            "milonga-explorer",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-node",
            "milonga-objects",
            "milonga-schemas",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    // The client is for tests.
    (
        "archive/buckets",
        &[
            "miniature",
            "milonga-archive",
            "milonga-client",
            "milonga-host",
        ],
    ),
    ("frontends/console/schemas", &["milonga-host"]),
    (
        "frontends/console/explorer",
        &[
            "milonga-client",
            "milonga-etcd",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-kafka",
            "milonga-objects",
            "milonga-schemas",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    ("certs", &["milonga-host", "milonga-wire"]),
    // Without the front ends, since the simulator builds it. The node is for tests.
    (
        "archive",
        &[
            "milonga-node",
            "milonga-client",
            "milonga-host",
            "milonga-layout",
            "milonga-logunit",
            "milonga-objects",
            "milonga-wire",
        ],
    ),
    ("sequencer", &["milonga-host", "milonga-wire"]),
    ("logunit", &["milonga-host", "milonga-wire"]),
    ("layout", &["milonga-host", "milonga-wire"]),
    // `miniature` is for tests.
    ("client", &["miniature", "milonga-host", "milonga-wire"]),
    (
        "objects",
        &[
            "miniature",
            "milonga-client",
            "milonga-host",
            "milonga-wire",
        ],
    ),
    (
        "store",
        &[
            "miniature",
            "milonga-client",
            "milonga-host",
            "milonga-objects",
            "milonga-wire",
        ],
    ),
    // The sequencer's crate has the table of quotas.
    (
        "frontends/server",
        &[
            "miniature",
            "milonga-client",
            "milonga-host",
            "milonga-objects",
            "milonga-wire",
        ],
    ),
    (
        "frontends/http",
        &[
            "miniature",
            "milonga-client",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-objects",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    (
        "frontends/etcd",
        &[
            "miniature",
            "milonga-client",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-objects",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    (
        "frontends/kafka",
        &[
            "miniature",
            "milonga-client",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-objects",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    // Without the front ends, too.
    (
        "node",
        &[
            "milonga-archive",
            "milonga-certs",
            "milonga-client",
            "milonga-host",
            "milonga-layout",
            "milonga-logunit",
            "milonga-objects",
            "milonga-sequencer",
            "milonga-wire",
        ],
    ),
    (
        "milonga",
        &[
            "milonga-bench",
            "milonga-archive",
            "milonga-buckets",
            "milonga-certs",
            "milonga-client",
            "milonga-console",
            "milonga-etcd",
            "milonga-explorer",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-http",
            "milonga-kafka",
            "milonga-layout",
            "milonga-logunit",
            "milonga-node",
            "milonga-objects",
            "milonga-schemas",
            "milonga-sequencer",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    // Without the binary, so that a simulation need not wait for its build.
    (
        "tests",
        &[
            "milonga-archive",
            "milonga-certs",
            "milonga-client",
            "milonga-host",
            "milonga-layout",
            "milonga-logunit",
            "milonga-node",
            "milonga-objects",
            "milonga-sequencer",
            "milonga-store",
            "milonga-wire",
        ],
    ),
    ("examples/rust", &["milonga-client", "milonga-store"]),
    (
        "tests/histories",
        &[
            "miniature",
            "milonga",
            "milonga-client",
            "milonga-etcd",
            "milonga-host",
            "milonga-objects",
            "milonga-wire",
        ],
    ),
    (
        "tests/miniature",
        &[
            "milonga-host",
            "milonga-layout",
            "milonga-logunit",
            "milonga-sequencer",
            "milonga-wire",
        ],
    ),
    ("tests/model", &[]),
    ("tests/runner", &[]),
    ("frontends/etcd/proto/generator", &[]),
    (
        "tests/fuzz",
        &[
            "milonga-client",
            "milonga-etcd",
            "milonga-frontend-server",
            "milonga-host",
            "milonga-kafka",
            "milonga-wire",
            "tests",
        ],
    ),
];

/// Pure places whose files do not all say "Pure" in their headers. A path that ends in `/` is a
/// folder.
const PURE: [&str; 3] = [
    "wire/src/",
    "logunit/src/unit/",
    "client/src/control/change/plan.rs",
];

/// Code that runs on simulated machines as well as on real ones.
const SIMULATED: [&str; 9] = [
    "node/src/",
    "wire/src/",
    "sequencer/src/",
    "logunit/src/",
    "layout/src/",
    "client/src/",
    "objects/src/",
    "archive/src/archive.rs",
    "archive/src/archive/",
];

/// The only code that names quinn.
const TRANSPORT: [&str; 2] = ["host/src/quic.rs", "host/src/quic/"];

/// The only code outside the binary that names the file system.
const FILE_SYSTEM: [&str; 2] = [
    "host/src/fs.rs",
    "client/src/cluster/config.rs", // Reads the cluster file.
];

/// The only code outside the binary that reads clocks and draws random numbers.
const TIME_AND_CHANCE: [&str; 3] = [
    "host/src/clock.rs",
    "host/src/random.rs",
    "host/src/quic/quinn_runtime.rs", // Hands quinn the node's wall clock.
];

/// The page whose walks name files and their functions.
const WALKS: &str = "docs/design/walks.md";

/// Words that hide the subject of a sentence, or stand for a term of the field.
const BANNED: &str = "whoever, nobody, somebody, everybody, mend, mends, mended, mending, attend, attends, \
    attending, wish, wishes, wished, patience, opinion, opinions, settle, settles, settled, unsettled, \
    settling, piece, pieces, figure, figures, keeper, keepers, lamed, anew, by hand, in good order, \
    in good earnest, process start, for ever, for good";

/// Texts with a banned word that stay: stored names, and those of others.
const NOT_BANNED: &[&str] = &[
    "milonga/keeper",
    "ZooKeeper",
    "BookKeeper",
    "process_start_time",
];

/// A file of the repository.
struct File {
    /// Relative to the root of the repository, with `/`.
    path: String,
    text: String,
}

impl File {
    fn new(path: &str, text: &str) -> Self {
        Self {
            path: path.to_owned(),
            text: text.to_owned(),
        }
    }

    fn is_rust(&self) -> bool {
        Path::new(&self.path)
            .extension()
            .is_some_and(|extension| extension == "rs")
    }

    fn lies_in(&self, places: &[&str]) -> bool {
        places.iter().any(|place| {
            if place.ends_with('/') {
                self.path.starts_with(place)
            } else {
                self.path == *place
            }
        })
    }

    /// True for files of test code alone: tests, benches, examples and the packages below `tests/`.
    fn is_test(&self) -> bool {
        let mut folders = self.path.split('/').rev();
        let name = folders.next().unwrap_or_default();
        self.path.starts_with("tests/")
            || matches!(name, "tests.rs" | "testing.rs" | "reference.rs")
            || name.ends_with("_tests.rs")
            || folders.any(|folder| {
                folder.ends_with("_tests")
                    || matches!(
                        folder,
                        "tests" | "testing" | "benches" | "examples" | "fuzz"
                    )
            })
    }

    /// The code, with comments and the contents of strings blanked and all line breaks kept.
    fn code(&self) -> String {
        code_of(&self.text)
    }

    /// The code before the tests at the end of the file; empty for a file of tests.
    fn code_without_tests(&self) -> String {
        if self.is_test() {
            return String::new();
        }
        let code = self.code();
        let opens_tests = |after: &str| {
            let line = after.lines().nth(1).unwrap_or_default();
            contains_word(line, "mod") && line.contains('{')
        };
        let end = code
            .match_indices("#[cfg(test)]")
            .map(|(at, _)| at)
            .find(|at| opens_tests(&code[*at..]));
        code[..end.unwrap_or(code.len())].to_owned()
    }

    /// True if the header calls the file pure.
    fn says_pure(&self) -> bool {
        let mut header = self.text.lines().take_while(|line| line.starts_with("//!"));
        header.any(|line| contains_word(line, "Pure"))
    }

    fn at(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }

    /// One finding per line of `code` that contains one of `words`.
    fn lines_with(&self, code: &str, words: &[&str], why: &str) -> Vec<String> {
        code.lines()
            .enumerate()
            .filter_map(|(index, line)| {
                let word = words.iter().find(|word| contains_word(line, word))?;
                Some(self.at(index + 1, &format!("`{word}`: {why}")))
            })
            .collect()
    }
}

/// True if `line` contains `word` as a whole word, not as a part of a longer identifier.
fn contains_word(line: &str, word: &str) -> bool {
    let part_of_name = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let open = |end: Option<char>, edge: Option<char>| {
            !(end.is_some_and(part_of_name) && edge.is_some_and(part_of_name))
        };
        open(before, word.chars().next()) && open(after, word.chars().next_back())
    })
}

/// Blanks comments and the contents of string and character literals.
fn code_of(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut code = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let next = chars.get(at + 1).copied();
        let end = match chars[at] {
            '/' if next == Some('/') => find(&chars, at, |rest| rest.starts_with(&['\n'])),
            '/' if next == Some('*') => {
                find(&chars, at + 2, |rest| rest.starts_with(&['*', '/'])) + 2
            }
            '"' => end_of_string(&chars, at),
            'r' if starts_raw_string(&chars, at) => end_of_raw_string(&chars, at),
            '\'' if next == Some('\\') => {
                find(&chars, at + 3, |rest| rest.starts_with(&['\''])) + 1
            }
            '\'' if chars.get(at + 2) == Some(&'\'') => at + 3,
            plain => {
                code.push(plain);
                at += 1;
                continue;
            }
        };
        for blanked in &chars[at..end.min(chars.len())] {
            code.push(if *blanked == '\n' { '\n' } else { ' ' });
        }
        at = end;
    }
    code
}

fn find(chars: &[char], from: usize, found: impl Fn(&[char]) -> bool) -> usize {
    (from..chars.len())
        .find(|at| found(&chars[*at..]))
        .unwrap_or(chars.len())
}

fn end_of_string(chars: &[char], start: usize) -> usize {
    let mut at = start + 1;
    while at < chars.len() && chars[at] != '"' {
        at += if chars[at] == '\\' { 2 } else { 1 };
    }
    at + 1
}

fn starts_raw_string(chars: &[char], at: usize) -> bool {
    let inside_name =
        at > 0 && (chars[at - 1].is_alphanumeric() && chars[at - 1] != 'b' || chars[at - 1] == '_');
    let hashes = chars[at + 1..].iter().take_while(|c| **c == '#').count();
    !inside_name && chars.get(at + 1 + hashes) == Some(&'"')
}

fn end_of_raw_string(chars: &[char], start: usize) -> usize {
    let hashes = chars[start + 1..].iter().take_while(|c| **c == '#').count();
    let mut close = vec!['"'];
    close.extend(std::iter::repeat_n('#', hashes));
    find(chars, start + hashes + 2, |rest| rest.starts_with(&close)) + close.len()
}

/// Order of packages: tests → milonga → client and services → host → wire.
fn packages_depend_downwards(file: &File) -> Vec<String> {
    let Some(folder) = file.path.strip_suffix("/Cargo.toml") else {
        return vec![];
    };
    let Some((_, allowed)) = MAY_DEPEND_ON.iter().find(|(name, _)| *name == folder) else {
        return vec![file.at(1, "a package that the table of imports does not know")];
    };
    let manifest: toml::Table = match file.text.parse() {
        Ok(manifest) => manifest,
        Err(error) => return vec![file.at(1, &error.to_string())],
    };
    ["dependencies", "dev-dependencies", "build-dependencies"]
        .iter()
        .filter_map(|section| manifest.get(*section)?.as_table())
        .flat_map(|section| section.keys())
        .filter(|name| name.starts_with("milonga") && !allowed.contains(&name.as_str()))
        .map(|name| file.at(1, &format!("{folder} must not depend on {name}")))
        .collect()
}

fn only_the_transport_names_quinn(file: &File) -> Vec<String> {
    if !file.is_rust() || file.lies_in(&TRANSPORT) {
        return vec![];
    }
    let words = ["quinn", "quinn_proto", "quinn_udp"];
    file.lines_with(&file.code(), &words, "only host/src/quic.rs names quinn")
}

fn only_the_host_names_the_file_system(file: &File) -> Vec<String> {
    let bound = file.lies_in(&SIMULATED) || file.lies_in(&["host/src/"]);
    if !file.is_rust() || !bound || file.lies_in(&FILE_SYSTEM) {
        return vec![];
    }
    let words = ["std::fs", "tokio::fs", "rustix::fs"];
    let why = "the file system comes from milonga_host::Disk";
    file.lines_with(&file.code_without_tests(), &words, why)
}

fn time_and_chance_come_from_the_host(file: &File) -> Vec<String> {
    let bound = file.lies_in(&SIMULATED) || file.lies_in(&["host/src/"]);
    if !file.is_rust() || !bound || file.lies_in(&TIME_AND_CHANCE) {
        return vec![];
    }
    let words = [
        "Instant::now",
        "SystemTime",
        "tokio::time",
        "rand",
        "getrandom",
    ];
    let why = "time and chance come from milonga_host::{Clock, Random}";
    file.lines_with(&file.code_without_tests(), &words, why)
}

fn simulated_code_starts_no_threads(file: &File) -> Vec<String> {
    if !file.is_rust() || !file.lies_in(&SIMULATED) {
        return vec![];
    }
    let words = [
        "std::thread",
        "thread::spawn",
        "spawn_blocking",
        "block_in_place",
        "tokio::spawn",
    ];
    let why = "what runs under simulation starts tasks through milonga_host::Tasks only";
    file.lines_with(&file.code_without_tests(), &words, why)
}

fn decisions_know_no_machine(file: &File) -> Vec<String> {
    if !file.is_rust() || !(file.says_pure() || file.lies_in(&PURE)) {
        return vec![];
    }
    // Types without behaviour, such as the host's errors, are harmless.
    let words = [
        "Host", "Clock", "Disk", "Network", "Random", "Tasks", "tokio", "async fn", "std::net",
        "println!",
    ];
    let why =
        "decisions are plain synchronous code and take time, randomness and replies as values";
    file.lines_with(&file.code_without_tests(), &words, why)
}

fn every_select_is_biased(file: &File) -> Vec<String> {
    if !file.is_rust() {
        return vec![];
    }
    let code = file.code();
    code.match_indices("select! {")
        .filter(|(at, start)| !code[at + start.len()..].trim_start().starts_with("biased;"))
        .map(|(at, _)| {
            let line = code[..at].lines().count();
            file.at(
                line,
                "`select!` without `biased;`: a seed could not repeat the run",
            )
        })
        .collect()
}

fn nothing_is_left_unfinished(file: &File) -> Vec<String> {
    if !file.is_rust() {
        return vec![];
    }
    let macros = ["todo!", "unimplemented!", "dbg!"];
    let mut findings = file.lines_with(&file.code(), &macros, "finish it");
    findings.extend(file.lines_with(
        &file.text,
        &["FIXME", "TODO", "XXX"],
        "finish it, or say what is",
    ));
    findings
}

fn only_tests_unwrap(file: &File) -> Vec<String> {
    if !file.is_rust() || file.is_test() {
        return vec![];
    }
    let words = [".unwrap()", ".unwrap_err()"];
    file.lines_with(
        &file.code_without_tests(),
        &words,
        "`expect` says why it cannot fail",
    )
}

fn every_file_says_what_it_is(file: &File) -> Vec<String> {
    let silent = file.is_rust() && !file.text.starts_with("//! ");
    silent
        .then(|| file.at(1, "starts with no `//!`"))
        .into_iter()
        .collect()
}

/// The formatter keeps code within 100 columns, but not comments. Drawings and examples may be
/// wider.
fn comments_are_as_narrow_as_code(file: &File) -> Vec<String> {
    let mut is_fenced = false;
    let lines = file.text.lines().zip(1..).filter(|(line, _)| {
        let is_comment = file.is_rust() && line.trim_start().starts_with("//");
        is_fenced ^= is_comment && line.contains("```");
        is_comment && !is_fenced && line.chars().count() > 100
    });
    lines
        .map(|(_, number)| file.at(number, "wider than 100 columns"))
        .collect()
}

/// One name per thing: synonyms of term, layout, rank and refusal are no names in the code.
fn things_have_one_name(file: &File) -> Vec<String> {
    const INSTEAD: [(&str, &str); 5] = [
        ("epoch", "term"),
        ("projection", "layout"),
        ("ballot", "rank"),
        ("nack", "refusal"),
        ("lsn", "position"),
    ];
    if !file.is_rust() {
        return vec![];
    }
    let code = file.code();
    // Kafka's protocol has its own words.
    let is_foreign = file.lies_in(&[
        "frontends/kafka/src/",
        "store/src/topics/",
        "store/src/topics.rs",
        "frontends/console/explorer/src/api/kafka.rs",
        "frontends/console/explorer/src/kafka/",
    ]);
    let mut findings = vec![];
    for (index, line) in code.lines().enumerate().filter(|_| !is_foreign) {
        // The Unix epoch is called nothing else.
        let line = line.replace("unix_epoch", "");
        let names = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        for part in names.flat_map(parts_of_name) {
            if let Some((_, word)) = INSTEAD.iter().find(|(other, _)| *other == part) {
                findings.push(file.at(index + 1, &format!("`{part}`: the word is {word}")));
            }
        }
        let is_map = file.path.starts_with("objects/src/"); // Maps have a `get`.
        if contains_word(&line, "Manager") || (line.contains("fn get_") && !is_map) {
            findings.push(file.at(index + 1, "a name that says nothing: `Manager`, `get_`"));
        }
    }
    let name = file.path.rsplit('/').next().unwrap_or_default();
    if matches!(
        name,
        "utils.rs" | "util.rs" | "helpers.rs" | "misc.rs" | "common.rs"
    ) {
        findings.push(file.at(1, "a file is named after what it is about"));
    }
    findings
}

/// Splits a name of any style into words in lower case. Constants (`UNIX_EPOCH`) have none: they
/// may be the standard library's.
fn parts_of_name(name: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    if name.chars().all(|c| !c.is_lowercase()) {
        return parts;
    }
    for c in name.chars() {
        if c == '_' || c.is_uppercase() {
            parts.push(String::new());
        }
        if c != '_' {
            let part = parts.last_mut().expect("there is one from the start");
            part.extend(c.to_lowercase());
        }
    }
    parts
}

/// The paths of a developer's machine mean nothing to readers: home folders, and absolute paths
/// into a checkout.
fn no_path_is_that_of_one_machine(file: &File) -> Vec<String> {
    let is_local = |word: &&str| {
        let is_home = ["/home/", "/root/", "/Users/"]
            .iter()
            .any(|home| word.starts_with(home));
        let is_checkout = [".rs", "/Cargo.toml"]
            .iter()
            .any(|end| word.trim_end_matches('.').ends_with(end));
        is_home
            || is_checkout
                && word.starts_with('/')
                && word.matches('/').count() > 2
                && !word.starts_with("/..")
                && !word.starts_with("//")
    };

    let found = file.text.lines().zip(1..).filter_map(|(line, number)| {
        let path = line
            .split([' ', '"', '\'', '`', '(', ')', '='])
            .find(is_local)?;
        Some(file.at(number, &format!("`{path}` exists on one machine only")))
    });
    found.collect()
}

/// Names, comments, messages and documents use the field's words, not those in `BANNED`. The
/// changelog lists former names.
fn the_words_are_those_of_the_field(file: &File) -> Vec<String> {
    if file.lies_in(&["CHANGELOG.md", "tests/fuzz/corpus/", "tests/golden/"]) {
        return vec![];
    }
    let banned: Vec<String> = BANNED.split(", ").map(|it| format!(" {it} ")).collect();
    file.text
        .lines()
        .enumerate()
        .filter_map(|(index, line)| {
            let line =
                (NOT_BANNED.iter()).fold(line.to_owned(), |line, text| line.replace(text, ""));
            let words = words_of(&line);
            let word = banned.iter().find(|word| words.contains(*word))?.trim();
            Some(file.at(index + 1, &format!("`{word}`: see the glossary")))
        })
        .collect()
}

/// The words of a line, those within names included: in lower case, each between blanks.
fn words_of(line: &str) -> String {
    let mut words = " ".to_owned();
    let mut before = ' ';
    for letter in line.chars().chain([' ']) {
        if letter.is_uppercase() && before.is_lowercase() || !letter.is_alphabetic() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase().filter(|it| it.is_alphabetic()));
        before = letter;
    }
    words
}

/// Comments cite an invariant by its code alone, so each code has one definition in the whole tree:
/// a list item in the header of a file, as in `//! - W1 Decoding is total`. An item with a colon
/// after the code is a citation.
fn invariants_have_one_definition(files: &[File]) -> Vec<String> {
    let mut defined: BTreeMap<&str, &str> = BTreeMap::new();
    let mut findings = vec![];
    for file in files.iter().filter(|file| file.is_rust()) {
        let header = file.text.lines().take_while(|line| line.starts_with("//!"));
        for (index, line) in header.enumerate() {
            let item = line.strip_prefix("//! - ");
            let Some(code) = item.and_then(|item| item.split(' ').next()) else {
                continue;
            };
            if is_invariant_code(code)
                && let Some(other) = defined.insert(code, &file.path)
            {
                findings.push(file.at(index + 1, &format!("{other} defines {code}, too")));
            }
        }
    }
    findings
}

/// True for `W1`, `TLS-2` and their like.
fn is_invariant_code(word: &str) -> bool {
    let number = word.trim_start_matches(|c: char| c.is_ascii_uppercase());
    let digits = number.strip_prefix('-').unwrap_or(number);
    number.len() < word.len() && !digits.is_empty() && digits.chars().all(|c| c.is_ascii_digit())
}

/// A list of exceptions is only as good as its paths.
fn listed_places_exist(files: &[File]) -> Vec<String> {
    let places = [
        &PURE[..],
        &SIMULATED,
        &TRANSPORT,
        &FILE_SYSTEM,
        &TIME_AND_CHANCE,
    ]
    .concat();
    let packages: Vec<_> = MAY_DEPEND_ON
        .iter()
        .map(|(folder, _)| format!("{folder}/Cargo.toml"))
        .collect();
    let places = places
        .into_iter()
        .chain(packages.iter().map(String::as_str));
    let missing = places.filter(|place| !files.iter().any(|file| file.lies_in(&[place])));
    missing
        .map(|place| format!("{place} is listed here and does not exist"))
        .collect()
}

/// The walks through the code have lines such as `└ chain.rs: write, read   comment`.
fn walks_name_functions_that_exist(files: &[File]) -> Vec<String> {
    let page = files.iter().find(|file| file.path == WALKS);
    let steps = page
        .map_or("", |file| &file.text)
        .lines()
        .filter_map(|line| line.split_once(".rs: "))
        .flat_map(|(before, after)| {
            let path = before.rsplit(' ').next().unwrap_or_default();
            let names = after.split("  ").next().unwrap_or_default();
            names.split(", ").map(move |name| (path, name))
        });
    if steps.clone().next().is_none() {
        return vec![format!("{WALKS} has no walks")];
    }

    let missing = steps.filter(|(path, name)| {
        let places = [&*format!("{path}.rs"), &*format!("client/src/{path}.rs")];
        let mut found = files.iter().filter(|file| file.lies_in(&places));
        !found.any(|file| contains_word(&file.code_without_tests(), &format!("fn {name}")))
    });
    missing
        .map(|(path, name)| format!("{WALKS}: {path}.rs has no function `{name}`"))
        .collect()
}

/// The profile of simulations names the packages that keep their debug assertions.
fn simulations_run_every_assertion(files: &[File]) -> Vec<String> {
    let manifest = files.iter().find(|file| file.path == "Cargo.toml");
    let profiles = manifest.map_or("", |file| &file.text);
    let asserting = files.iter().filter(|file| {
        let package = file.path.split('/').next().unwrap_or_default();
        let kept = format!("\nmilonga-{package} = {{ debug-assertions = true }}\n");
        file.lies_in(&SIMULATED)
            && file.code().contains("debug_assert")
            && !profiles.contains(&kept)
    });
    asserting
        .map(|file| file.at(1, "has assertions that `profile.sim` leaves out"))
        .collect()
}

/// The imports of one module. Paths begin at the root of the crate, as in `::unit::read::Answer`.
#[derive(Default)]
struct Module {
    /// Imported names, which other modules may use as re-exports.
    names: BTreeMap<String, String>,
    /// Everything that the module names itself, without its re-exports.
    used: Vec<String>,
}

impl Module {
    /// Adds the imports in `code`, a file of the module `name`.
    fn add(&mut self, name: &str, code: &str) {
        for statement in code.split(';') {
            let paths: Vec<String> = paths_in(statement)
                .into_iter()
                .map(|path| from_root(name, &path))
                .collect();
            let import = statement.rsplit_once("use ").map(|(before, _)| before);
            let line = import.map(|before| before.rsplit('\n').next().unwrap_or_default().trim());
            if line.is_some_and(|line| line.is_empty() || line.starts_with("pub")) {
                let named = paths
                    .iter()
                    .filter_map(|path| path.rsplit_once("::"))
                    .map(|(_, item)| item.to_owned());
                self.names.extend(named.zip(paths.iter().cloned()));
            }
            if line.is_none_or(|line| !line.starts_with("pub")) {
                self.used.extend(paths);
            }
        }
    }
}

/// Every path with `::` in `code`. Each member of a group in braces has its own path.
fn paths_in(code: &str) -> Vec<String> {
    let mut paths = vec![];
    let mut groups = vec![];
    let mut from = 0;
    let ends = |c: char| !(c.is_alphanumeric() || matches!(c, '_' | ':' | '*'));
    for (at, end) in code.match_indices(ends).chain([(code.len(), "")]) {
        let own = code[from..at].trim_start_matches('*');
        let path = format!("{}{own}", groups.last().map_or("", String::as_str));
        from = at + end.len();
        if end == "{" {
            let is_group = own.ends_with("::");
            groups.push(if is_group { path } else { String::new() });
            continue;
        }
        if end == "}" {
            groups.pop();
        }
        let path = path.trim_end_matches("::").trim_end_matches("::self");
        if !own.is_empty() && path.contains("::") {
            paths.push(path.to_owned());
        }
    }
    paths
}

/// Resolves `path`, as written in `module`, from the root of the crate.
fn from_root(module: &str, path: &str) -> String {
    let parent = module.rsplit_once("::").map_or("", |(parent, _)| parent);
    match path.split_once("::") {
        Some(("crate", rest)) => format!("::{rest}"),
        Some(("self", rest)) => format!("{module}::{rest}"),
        Some(("super", rest)) if rest.starts_with("super::") => from_root(parent, rest),
        Some(("super", rest)) => format!("{parent}::{rest}"),
        _ => format!("{module}::{path}"),
    }
}

/// The module that defines what `path` names, found through re-exports. None for a module itself.
fn home_of<'a>(modules: &'a BTreeMap<String, Module>, path: &str) -> Option<&'a str> {
    let mut path = path.to_owned();
    // A name that is imported from an equally named crate would lead here again and again.
    for _ in 0..8 {
        let mut prefix = path.as_str();
        while !modules.contains_key(prefix) {
            prefix = prefix.rsplit_once("::")?.0;
        }
        let (name, module) = modules.get_key_value(prefix)?;
        let rest = path[name.len()..].strip_prefix("::")?;
        let item = rest.split("::").next()?;
        let Some(target) = module.names.get(item) else {
            return Some(name);
        };
        path = format!("{target}{}", &rest[item.len()..]);
    }
    None
}

/// Modules that import each other in a circle of more than two can only be read all at once.
fn imports_form_no_circles(files: &[File]) -> Vec<String> {
    let mut crates: BTreeMap<&str, BTreeMap<String, Module>> = BTreeMap::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        if let Some((package, path)) = file.path.split_once("/src/") {
            let name = format!("/{}", path.trim_end_matches(".rs"));
            let name = ["/mod", "/lib", "/main"]
                .iter()
                .find_map(|end| name.strip_suffix(end))
                .unwrap_or(&name)
                .replace('/', "::");
            let modules = crates.entry(package).or_default();
            let module = modules.entry(name.clone()).or_default();
            module.add(&name, &File::new(path, &file.text).code_without_tests());
        }
    }
    crates
        .iter()
        .flat_map(|(package, modules)| {
            circles_in(modules)
                .into_iter()
                .map(move |circle| format!("{package}: {}", circle.join(" ⇄ ")))
        })
        .collect()
}

/// Every largest set of more than two modules that all reach each other.
fn circles_in(modules: &BTreeMap<String, Module>) -> BTreeSet<Vec<&str>> {
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, module) in modules {
        let homes = module
            .used
            .iter()
            .filter_map(|path| home_of(modules, path))
            .filter(|home| !home.is_empty());
        imports.insert(name, homes.collect());
    }
    let mut reached: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for name in imports.keys() {
        let mut found = BTreeSet::new();
        let mut next = vec![*name];
        while let Some(module) = next.pop() {
            next.extend(imports[module].iter().filter(|home| found.insert(**home)));
        }
        reached.insert(name, found);
    }
    let circles = reached.iter().map(|(name, others)| {
        let back = others.iter().filter(|other| reached[*other].contains(name));
        back.copied().collect::<Vec<&str>>()
    });
    circles.filter(|circle| circle.len() > 2).collect()
}

/// Every text file of the repository except this one, which has to name what it forbids.
fn repository() -> Vec<File> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = vec![];
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        let mut entries: Vec<PathBuf> = std::fs::read_dir(&folder)
            .expect("a folder of the repository is readable")
            .map(|entry| entry.expect("and so is what it lists").path())
            .collect();
        entries.sort();
        for path in entries {
            let name = path
                .file_name()
                .expect("it was listed by name")
                .to_string_lossy()
                .into_owned();
            let hidden = name.starts_with('.') && !matches!(name.as_str(), ".ci" | ".github");
            if path.is_symlink() || hidden || name == "target" || name == "node_modules" {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else if let Ok(text) = std::fs::read_to_string(&path) {
                let path = path
                    .strip_prefix(&root)
                    .expect("it lies below")
                    .to_string_lossy();
                files.push(File::new(&path.replace('\\', "/"), &text));
            }
        }
    }
    files.retain(|file| file.path != "tests/tests/house_rules.rs");
    assert!(files.len() > 20, "the repository was not found");
    files
}

/// Runs one rule over each file of the repository.
fn holds(rule: fn(&File) -> Vec<String>) {
    holds_for_all(|files| files.iter().flat_map(rule).collect());
}

/// Runs one rule over the whole repository.
fn holds_for_all(rule: impl Fn(&[File]) -> Vec<String>) {
    let findings = rule(&repository());
    let count = findings.len();
    assert!(
        findings.is_empty(),
        "{count} findings:\n{}",
        findings.join("\n")
    );
}

/// Gives a rule one file that breaks it once, and one that keeps it.
fn can_fail(rule: fn(&File) -> Vec<String>, path: &str, breaks: &str, keeps: &str) {
    assert_eq!(rule(&File::new(path, breaks)).len(), 1, "{path}: {breaks}");
    assert_eq!(rule(&File::new(path, keeps)), Vec::<String>::new());
}

/// A line for each package that is built for a selection, with its features.
fn cargo_tree(selected: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or("cargo".into());
    let output = Command::new(cargo)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(["tree", "--locked", "--offline", "--prefix", "none"])
        .args(["--format", "{p} {f}"])
        .args(selected)
        .output()
        .expect("cargo runs this test, so it is there");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("names are text")
}

/// Each library with its features, as `cargo tree` lists them for a selection of packages. One that
/// macros or build scripts use, too, may occur with two sets of features.
fn libraries(selected: &[&str]) -> BTreeSet<String> {
    let text = cargo_tree(selected);
    text.lines()
        .filter(|line| !line.is_empty() && !line.contains("(/"))
        .map(|line| line.trim_end_matches("(*)").trim_end().to_owned())
        .collect()
}

/// Cargo builds a library again for every set of features, with everything that depends on it.
#[test]
fn libraries_have_the_same_features_whatever_is_selected() {
    let all = libraries(&["--workspace", "--edges", "normal,build,dev"]);
    assert!(all.len() > 100, "{all:?}");
    let mut findings = vec![];
    // Without `wire`, whose few libraries are built in seconds.
    for package in [
        "milonga",
        "milonga-archive",
        "milonga-certs",
        "milonga-client",
        "milonga-etcd",
        "milonga-frontend-server",
        "milonga-host",
        "milonga-http",
        "milonga-kafka",
        "milonga-layout",
        "milonga-logunit",
        "milonga-sequencer",
        "milonga-store",
        "histories",
        "tests",
    ] {
        for edges in ["normal,build", "normal,build,dev"] {
            let own = libraries(&["--package", package, "--edges", edges]);
            findings.extend(
                own.difference(&all)
                    .map(|library| format!("{package} alone builds {library}")),
            );
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}

/// A user's tests start a `DevCluster` without compiling the front ends.
#[test]
fn the_front_ends_are_built_only_with_their_features() {
    let selected = ["--package", "milonga", "--edges", "normal,build"];
    let with = cargo_tree(&selected);
    let without = cargo_tree(&[&selected[..], &["--no-default-features"]].concat());
    for name in ["milonga-etcd", "milonga-http", "milonga-kafka", "tonic"] {
        let is_in = |tree: &str| tree.lines().any(|it| it.split(' ').next() == Some(name));
        assert!(is_in(&with) && !is_in(&without), "{name}");
    }
}

macro_rules! rule {
    ($rule:ident, $fails:ident, $path:literal, $breaks:expr, $keeps:expr) => {
        #[test]
        fn $rule() {
            holds(super::$rule);
        }

        #[test]
        fn $fails() {
            can_fail(super::$rule, $path, $breaks, $keeps);
        }
    };
}

mod rules {
    use super::{can_fail, holds};

    rule!(
        packages_depend_downwards,
        a_service_that_imports_the_client_is_found,
        "layout/Cargo.toml",
        "[dev-dependencies]\nmilonga-client.workspace = true\n",
        "[dependencies]\nmilonga-wire.workspace = true\nbytes.workspace = true\n"
    );
    rule!(
        comments_are_as_narrow_as_code,
        a_wide_comment_is_found,
        "wire/src/lib.rs",
        &format!("// {:>98}\n", "wide"),
        &format!("// {0:>97}\n// ```\n// {0:>98}\n", "fits")
    );
    rule!(
        only_the_transport_names_quinn,
        a_second_file_that_names_quinn_is_found,
        "host/src/net.rs",
        "use quinn::Endpoint;\n",
        "// What quinn does.\nlet quinns = \"quinn\";\n"
    );
    rule!(
        only_the_host_names_the_file_system,
        a_server_that_opens_a_file_is_found,
        "logunit/src/server.rs",
        "fn f() { std::fs::read(p); }\n",
        "fn f() {}\n\n#[cfg(test)]\nmod tests { use std::fs; }\n"
    );
    rule!(
        time_and_chance_come_from_the_host,
        a_client_that_asks_the_machine_for_the_time_is_found,
        "client/src/log.rs",
        "let now = std::time::Instant::now();\n",
        "let operand = clock.now();\n"
    );
    rule!(
        simulated_code_starts_no_threads,
        a_server_with_a_thread_is_found,
        "sequencer/src/server.rs",
        "tokio::task::spawn_blocking(work);\n",
        "host.tasks.spawn(work);\n"
    );
    rule!(
        decisions_know_no_machine,
        a_decision_that_waits_is_found,
        "sequencer/src/counter.rs",
        "//! The counter. Pure.\npub async fn seal() {}\n",
        "//! The counter. Pure.\npub fn seal() {}\n"
    );
    rule!(
        every_select_is_biased,
        a_select_that_draws_lots_is_found,
        "client/src/log.rs",
        "tokio::select! {\n    () = a => {}\n}\n",
        "tokio::select! {\n    biased;\n    () = a => {}\n}\n"
    );
    rule!(
        nothing_is_left_unfinished,
        something_unfinished_is_found,
        "client/src/log.rs",
        "fn f() { todo!() }\n",
        "fn f() {}\n"
    );
    rule!(
        only_tests_unwrap,
        an_unwrap_in_a_server_is_found,
        "client/src/log.rs",
        "fn f() { g().unwrap() }\n",
        "/// `x.unwrap()`\nfn f() { g().unwrap_or(1) }\n#[cfg(test)]\nmod tests { fn t() { g().unwrap() } }\n"
    );
    rule!(
        every_file_says_what_it_is,
        a_file_without_a_word_about_itself_is_found,
        "client/src/log.rs",
        "use std::fmt;\n",
        "//! The log.\n"
    );
    rule!(
        things_have_one_name,
        a_second_word_for_a_term_is_found,
        "client/src/log.rs",
        "fn f(sealed_epoch: u64) {}\n",
        "// An epoch in CORFU.\nlet since = UNIX_EPOCH;\n"
    );
    rule!(
        no_path_is_that_of_one_machine,
        a_path_of_a_machine_is_found,
        "docs/index.md",
        "See /srv/milonga/wire/src/lib.rs.\n",
        "See wire/src/lib.rs, and /etc/milonga.\n"
    );
    rule!(
        the_words_are_those_of_the_field,
        a_banned_word_within_a_name_is_found,
        "client/src/log.rs",
        "struct ChangeByHand;\n",
        "/// Recommends a change by handlers.\nstruct ChangeRequest;\n"
    );
}

#[test]
fn every_invariant_has_one_definition() {
    holds_for_all(invariants_have_one_definition);
}

#[test]
fn a_second_definition_of_an_invariant_is_found() {
    let found = |second: &str| {
        invariants_have_one_definition(&[
            File::new("client/src/lib.rs", "//! The client.\n//! - C1 No loss.\n"),
            File::new("client/src/log.rs", second),
        ])
    };
    assert_eq!(found("//! - C1 No gap.\n").len(), 1);
    // Citations, and other codes.
    let none = found("//! - C1: no loss.\n//! - C2 No gap.\n//! - CHAIN-1 One head.\n");
    assert_eq!(none, Vec::<String>::new());
}

#[test]
fn simulations_run_every_debug_assertion() {
    holds_for_all(simulations_run_every_assertion);
}

#[test]
fn an_assertion_that_simulations_leave_out_is_found() {
    let found = |profile: &str| {
        simulations_run_every_assertion(&[
            File::new("Cargo.toml", profile),
            File::new("wire/src/codec.rs", "fn f() { debug_assert!(true); }\n"),
        ])
    };
    assert_eq!(found("").len(), 1);
    let kept = found("\nmilonga-wire = { debug-assertions = true }\n");
    assert_eq!(kept, Vec::<String>::new());
}

#[test]
fn every_listed_place_exists() {
    holds_for_all(listed_places_exist);
}

#[test]
fn a_listed_place_that_is_missing_is_found() {
    let files = [File::new("wire/src/lib.rs", "")];
    let missing = listed_places_exist(&files);

    assert!(missing.iter().any(|place| place.starts_with("client/src/")));
    assert!(!missing.iter().any(|place| place.starts_with("wire/src/")));
}

#[test]
fn the_walks_through_the_code_are_current() {
    holds_for_all(walks_name_functions_that_exist);
}

#[test]
fn a_function_that_has_left_its_walk_is_found() {
    let found = walks_name_functions_that_exist(&[
        File::new(WALKS, "└ log.rs: read, end   a, b\n"),
        File::new("client/src/log.rs", "fn read() {} fn end_of() {}"),
    ]);
    assert_eq!(found, [format!("{WALKS}: log.rs has no function `end`")]);
}

/// Otherwise the rule would check nothing once the walks have moved to another page.
#[test]
fn a_page_without_walks_is_found() {
    let found = walks_name_functions_that_exist(&[File::new(WALKS, "# Walks\n")]);
    assert_eq!(found, [format!("{WALKS} has no walks")]);
}

#[test]
fn no_crate_has_a_circle_of_imports() {
    holds_for_all(imports_form_no_circles);
}

#[test]
fn a_circle_of_imports_is_found_through_groups_and_re_exports() {
    let circles = |last: &str| {
        imports_form_no_circles(&[
            File::new("client/src/lib.rs", "pub use log::Log;\nmod log;\n"),
            File::new("client/src/log.rs", "use crate::{read::{self, Entry}};\n"),
            File::new("client/src/read.rs", "fn f() { super::trim::trim(); }\n"),
            File::new("client/src/trim.rs", last),
        ])
    };
    let found = ["client: ::log ⇄ ::read ⇄ ::trim"];
    assert_eq!(circles("use crate::Log;\n"), found);
    // Re-exports and tests do not count.
    let none = "pub use crate::Log;\n#[cfg(test)]\nmod tests { use crate::Log; }\n";
    assert_eq!(circles(none), Vec::<String>::new());
}

/// Rules read code: whatever only looks like code must be blanked, and nothing else.
#[test]
fn comments_and_strings_are_no_code() {
    let text = "a /* b */ c // d\n\"e \\\" f\" 'g' '\\'' r#\"h \" i\"# j::<'k>(b\"l\") r_m\n";
    let code = code_of(text);

    let letters: String = code.chars().filter(|c| c.is_alphanumeric()).collect();
    assert_eq!(letters, "acjkbrm");
    assert_eq!(code.lines().count(), text.lines().count());
}
