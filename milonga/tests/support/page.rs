//! Runs a page of the documentation: its `console` blocks are executed in order, and must print
//! what the page shows.
//!
//! - `$ ` begins a command, which may continue with `\` or `<<END`; its output follows. Digits may
//!   differ in number and value, runs of spaces in width. `…` stands for anything, on a line of its
//!   own for any number of lines.
//! - Every command must succeed; `; echo $?` after one shows its exit code. If the page shows no
//!   output for a command, its output is not compared.
//! - `milonga dev`, and every command that ends with `&` or says `until Ctrl-C`, runs in the
//!   background until the page ends.
//! - `cargo run -- …` runs the binary under test, `cargo run -p … --example …` the
//!   example built beside it. Other `cargo` commands are tested elsewhere, and skipped.
//! - A block `console with PROGRAM…` is skipped if one of those programs is not installed.
//! - A block `console on N` runs on machine N. `console on each` runs on every machine, with its
//!   number in place of `N=1`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::tools::skip;

/// Timeout of a command, longer than any command of a page takes.
const HANGS: Duration = Duration::from_secs(120);
/// Marks the end of each command's output.
const MARK: &str = "=== that was it, with code";
/// Set-up of each shell: copies to other machines stay on this one.
const PRELUDE: &str = r#"exec 2>&1
export LC_ALL=C TERM=dumb
scp() { local to="${!#}"; cp -r "${@:1:$#-1}" "$MACHINES/${to%%:*}/${to#*:}"; }
"#;

/// A command of a page, and the output that the page shows.
#[derive(Debug, Eq, PartialEq)]
struct Step {
    line: usize,
    command: String,
    shown: Vec<String>,
}

/// A `console` block.
struct Block {
    /// Heading of the second level above the block.
    section: String,
    /// Text after `console`.
    on: String,
    steps: Vec<Step>,
}

/// Machines that run the commands of a page.
pub(crate) struct Machines<'a> {
    /// Contains a folder for each machine, named by its number.
    pub(crate) root: &'a Path,
    /// Addresses on the page, with their replacements.
    pub(crate) addresses: Vec<(String, String)>,
    /// Starts a command on a machine.
    pub(crate) start: &'a dyn Fn(usize, &mut Command) -> Child,
}

/// The `console` blocks of the file at `path`, relative to the repository's root.
fn blocks(path: &str) -> Vec<Block> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = std::fs::read_to_string(root.join(path)).unwrap();
    let mut blocks = vec![];
    let mut section = String::new();
    let mut inside = None;
    for (number, line) in text.lines().enumerate() {
        match (&mut inside, line.strip_prefix("```")) {
            (None, Some(info)) => {
                let on = info
                    .strip_prefix("console")
                    .unwrap_or("-")
                    .trim()
                    .to_owned();
                inside = Some(Block {
                    section: section.clone(),
                    on,
                    steps: vec![],
                });
            }
            (None, None) => {
                if let Some(heading) = line.strip_prefix("## ") {
                    heading.trim().clone_into(&mut section);
                }
            }
            (Some(_), Some(_)) => blocks.extend(inside.take().filter(|block| block.on != "-")),
            (Some(block), None) if block.on == "-" => {}
            (Some(block), None) => add(&mut block.steps, number + 1, line),
        }
    }
    blocks
}

/// Adds a line of a block: a command, its continuation, or its output.
fn add(steps: &mut Vec<Step>, number: usize, line: &str) {
    let goes_on = |step: &Step| {
        let waits = step.command.split_once("<<'END'");
        step.command.ends_with('\\') || waits.is_some_and(|(_, rest)| !rest.ends_with("\nEND"))
    };
    match (steps.last_mut(), line.strip_prefix("$ ")) {
        (Some(step), _) if step.shown.is_empty() && goes_on(step) => {
            step.command.push('\n');
            step.command.push_str(line);
        }
        (_, Some(command)) => steps.push(Step {
            line: number,
            command: command.to_owned(),
            shown: vec![],
        }),
        (Some(step), None) => step.shown.push(line.trim_end().to_owned()),
        (None, None) => panic!("line {number}: output of no command"),
    }
}

/// Reduces runs of digits and of spaces, whose values and widths may differ.
fn plain(line: &str) -> String {
    let mut plain = String::new();
    for letter in line.trim().chars() {
        let letter = match letter {
            '0'..='9' => '0',
            '\t' => ' ',
            other => other,
        };
        if !(matches!(letter, '0' | ' ') && plain.ends_with(letter)) {
            plain.push(letter);
        }
    }
    plain
}

/// True if a line matches the page, where `…` stands for anything.
fn is_as_shown(shown: &str, printed: &str) -> bool {
    let shown = plain(shown);
    let printed = plain(printed);
    let mut parts = shown.split('…');
    let Some(mut rest) = parts.next().and_then(|first| printed.strip_prefix(first)) else {
        return false;
    };
    let mut is_open = false;
    for part in parts {
        is_open = part.is_empty();
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    is_open || rest.is_empty()
}

/// True if all lines match the page.
fn are_as_shown(shown: &[String], printed: &[String]) -> bool {
    match shown.split_first() {
        None => printed.is_empty(),
        Some((first, rest)) if first.trim() == "…" => {
            (0..=printed.len()).any(|skipped| are_as_shown(rest, &printed[skipped..]))
        }
        Some((first, rest)) => match printed.split_first() {
            Some((line, printed)) => is_as_shown(first, line) && are_as_shown(rest, printed),
            None => first.is_empty() && are_as_shown(rest, printed),
        },
    }
}

/// A shell on a machine.
struct Shell {
    child: Child,
    input: ChildStdin,
    lines: Receiver<String>,
}

fn bash(machines: &Machines<'_>, number: usize) -> Command {
    let home = machines.root.join(number.to_string());
    std::fs::create_dir_all(&home).unwrap();
    let bin = machines.root.join("bin");
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command
        .current_dir(&home)
        .env("PATH", path)
        .env("HOME", &home)
        .env("MACHINES", machines.root)
        .env_remove("MILONGA_CLUSTER")
        .env_remove("MILONGA_LOG")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit());
    command
}

impl Shell {
    fn new(machines: &Machines<'_>, number: usize) -> Self {
        let mut child = (machines.start)(number, &mut bash(machines, number));
        let mut input = child.stdin.take().unwrap();
        input.write_all(PRELUDE.as_bytes()).unwrap();
        let (send, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            let mut lines = output.lines().map_while(Result::ok);
            lines.all(|line| send.send(line).is_ok())
        });
        Self {
            child,
            input,
            lines,
        }
    }

    /// Runs a command to completion. Returns its output and exit code.
    fn run(&mut self, command: &str) -> (Vec<String>, String) {
        write!(
            self.input,
            "{{ {command}\n}} </dev/null\necho \"{MARK} $?\"\n"
        )
        .unwrap();
        let mut printed = vec![];
        loop {
            let line = self
                .lines
                .recv_timeout(HANGS)
                .unwrap_or_else(|_| panic!("`{command}` does not end; it printed {printed:#?}"));
            match line.strip_prefix(MARK) {
                Some(code) => return (printed, code.trim().to_owned()),
                None => printed.push(line),
            }
        }
    }

    /// Starts a command in the background, and waits until it has printed `ready`.
    fn start(&mut self, command: &str, ready: &str) -> (Vec<String>, String) {
        self.run("LOG=$(mktemp \"$MACHINES\"/beside.XXXX)");
        self.run(&format!("{{ exec {command}\n}} >\"$LOG\" 2>&1 &"));
        let waits =
            format!("until grep -q '{ready}' \"$LOG\"; do kill -0 $! || break; sleep 0.05; done");
        self.run(&waits);
        self.run(&format!(
            "grep '{ready}' \"$LOG\" || {{ cat \"$LOG\"; false; }}"
        ))
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Background jobs end before the shell. Killing the group ends processes that ignore that,
        // and a shell that hangs.
        let _ = self.input.write_all(b"kill $(jobs -p); wait; exit\n");
        if std::thread::panicking() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        }
        let _ = self.child.wait();
    }
}

/// Runs the blocks of a page, or those of one section, with `first` in the background.
#[allow(clippy::print_stdout, reason = "a test says what it skips")]
pub(crate) fn run(path: &str, section: Option<&str>, first: &str, machines: &Machines<'_>) {
    super::time_limit::start();
    let bin = machines.root.join("bin");
    std::fs::create_dir_all(&bin).unwrap();
    let _ = std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_milonga"), bin.join("milonga"));
    let mut shells = BTreeMap::new();
    let blocks = blocks(path)
        .into_iter()
        .filter(|block| section.is_none_or(|section| block.section == section));
    let mut count = 0;
    if !first.is_empty() {
        let (said, code) = shells
            .entry(1)
            .or_insert_with(|| Shell::new(machines, 1))
            .start(first, "^ready");
        assert_eq!(code, "0", "{first}: {said:#?}");
    }
    for block in blocks {
        let programs = block.on.strip_prefix("with ");
        let is_missing = |program: &&str| Command::new(program).arg("-h").output().is_err();
        if let Some(program) = programs.and_then(|it| it.split(' ').find(is_missing)) {
            skip(&format!("there is no {program} here"));
            count += block.steps.len();
            continue;
        }
        let on = match block.on.as_str() {
            on if on.is_empty() || programs.is_some() => 1..=1,
            "on each" => 1..=3,
            on => {
                let number = on.strip_prefix("on ").unwrap().parse().unwrap();
                number..=number
            }
        };
        for number in on {
            let shell = shells
                .entry(number)
                .or_insert_with(|| Shell::new(machines, number));
            for step in &block.steps {
                let at = format!("{path}:{} on machine {number}", step.line);
                follow(shell, machines, number, step, &at);
                count += 1;
            }
        }
    }
    assert!(count > 0, "{path} has no commands {section:?}");
}

fn follow(shell: &mut Shell, machines: &Machines<'_>, number: usize, step: &Step, at: &str) {
    let mut command = step.command.replace("cargo run --", "milonga");
    command = command.replace("N=1", &format!("N={number}"));
    for (said, here) in &machines.addresses {
        command = command.replace(said, here);
    }
    let examples = Path::new(env!("CARGO_BIN_EXE_milonga")).with_file_name("examples");
    let example = command.split_once(" --example ");
    if let Some((_, example)) = example
        && let Some((name, rest)) = example.split_once(" -- ")
    {
        // Built by `cargo test --workspace`.
        if !examples.join(name).exists() {
            return;
        }
        command = format!("{}/{name} {rest}", examples.display());
    }
    if command.starts_with("cargo ") {
        return;
    }
    let is_dev = command.starts_with("milonga dev");
    let is_dev = is_dev
        && !["dev stop", "dev restart"]
            .iter()
            .any(|verb| command.contains(verb));
    let before_comment = command.split(" #").next().unwrap_or_default();
    let job = before_comment.trim_end().strip_suffix(" &");
    let goes_on = is_dev || job.is_some() || command.contains("until Ctrl-C");
    let (mut printed, code) = if goes_on {
        let ready = match command.split_whitespace().nth(1) {
            Some("dev" | "start") => "^ready",
            Some("layout" | "sequencer" | "logunit") => "listens at",
            Some("etcd" | "kafka") => "served at",
            _ => "",
        };
        shell.start(job.unwrap_or(&command), ready)
    } else {
        shell.run(&command)
    };
    while printed.last().is_some_and(|line| line.trim().is_empty()) {
        printed.pop();
    }
    let mut shown = step.shown.clone();
    while shown.last().is_some_and(String::is_empty) {
        shown.pop();
    }
    let is_said = shown.is_empty() || are_as_shown(&shown, &printed);
    assert!(
        is_said && code == "0",
        "{at}: {command}\nended with {code} and printed\n{}\n\nthe page shows\n{}\n",
        printed.join("\n"),
        shown.join("\n")
    );
}

/// Checks the flags of all commands outside `console` blocks, which are not run.
pub(crate) fn check_flags(path: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = std::fs::read_to_string(root.join(path)).unwrap();
    let mut info = None;
    for (number, line) in text.lines().enumerate() {
        if let Some(begins) = line.strip_prefix("```") {
            info = info.is_none().then(|| begins.to_owned());
            continue;
        }
        let is_shell = matches!(info.as_deref(), Some("" | "sh"));
        let is_command = is_shell && line.starts_with("milonga ");
        if !is_command {
            continue;
        }
        let command = line.split(['#', '<', '\\']).next().unwrap_or_default();
        let words: Vec<&str> = command.split_whitespace().skip(1).collect();
        let words = words.iter().map(|word| word.trim_matches(['[', ']', '\'']));
        let ran = crate::support::milonga()
            .args(words)
            .arg("--help")
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&ran.stderr);
        assert!(
            ran.status.success(),
            "{path}:{}: {line}\n{said}",
            number + 1
        );
    }
}

#[test]
fn output_is_compared_with_the_page_except_for_digits() {
    let is_right = |shown: &[&str], printed: &[&str]| {
        let own = |lines: &[&str]| {
            lines
                .iter()
                .map(|line| (*line).to_owned())
                .collect::<Vec<_>>()
        };
        are_as_shown(&own(shown), &own(printed))
    };
    assert!(is_right(&["appended at 7"], &["appended at 123"]));
    assert!(!is_right(&["appended at 7"], &["not appended"]));
    assert!(!is_right(
        &["appended at 7"],
        &["appended at 7", "and more"]
    ));
    assert!(!is_right(
        &["appended at 7", "and more"],
        &["appended at 7"]
    ));
    assert!(is_right(&["a … c", "…", "z"], &["a   b c", "x", "y", "z"]));
    assert!(!is_right(&["a … c", "…", "z"], &["a b", "x", "y", "z"]));
    assert!(is_right(&["a …"], &["a b c"]));
}

#[test]
fn commands_go_on_over_lines() {
    let mut steps = vec![];
    for (number, line) in [
        "$ a \\",
        "    b",
        "c",
        "$ cat > f <<'END'",
        "$ d",
        "END",
        "$ e",
    ]
    .iter()
    .enumerate()
    {
        add(&mut steps, number, line);
    }
    let commands: Vec<&str> = steps.iter().map(|step| step.command.as_str()).collect();
    assert_eq!(commands, ["a \\\n    b", "cat > f <<'END'\n$ d\nEND", "e"]);
    assert_eq!(steps[0].shown, ["c"]);
}
