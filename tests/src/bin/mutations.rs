//! Removes one guard at a time and expects a test to fail each time. The sources stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use milonga_host::Clock;
use serde::Deserialize;
use tests::mutations::{Mutation, Mutations, SWITCH, add_mutations, root};

/// Timeout of one test, in milliseconds.
const TEST_MS_MAX: u64 = 300_000;

/// Removes one guard at a time and expects a test to fail each time.
#[derive(Debug, Parser)]
#[command(after_help = "Example: mutations --only H30")]
struct Arguments {
    /// Only guards whose description, test or package contains this text, or that prevent this
    /// hazard. May be given several times.
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Also simulates without each guard, until an invariant is violated or after so many seconds,
    /// and prints a table of the results.
    #[arg(long, value_name = "SECONDS")]
    simulate: Option<u64>,
    /// Lists the guards and removes none.
    #[arg(long)]
    list: bool,
    /// Build folder for the copy of the sources.
    #[arg(long, value_name = "FOLDER")]
    target_dir: Option<PathBuf>,
}

impl Arguments {
    fn wants(&self, mutation: &Mutation) -> bool {
        let texts = [&mutation.guard, &mutation.test, &mutation.package];
        let matches = |only: &String| {
            mutation.hazards.contains(only) || texts.iter().any(|text| text.contains(only))
        };
        self.only.is_empty() || self.only.iter().any(matches)
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut out = io::stdout();
    let all = Mutations::read()?.all;
    let wanted: Vec<(usize, &Mutation)> = all
        .iter()
        .enumerate()
        .filter(|(_, one)| arguments.wants(one))
        .collect();
    if arguments.list {
        for (
            _,
            Mutation {
                hazards,
                guard,
                package,
                test,
                ..
            },
        ) in &wanted
        {
            let hazards: Vec<&str> = hazards.iter().map(String::as_str).collect();
            writeln!(out, "{guard} [{}]: {package} {test}", hazards.join(", "))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    if wanted.is_empty() {
        bail!("no mutation matches; `--list` shows all");
    }
    let clock = Clock::real();
    let began = clock.wall_ms();
    let copy = tempfile::tempdir()?;
    copy_sources(&root(), copy.path())?;
    weave(copy.path(), &wanted)?;
    writeln!(out, "building {} mutations at once", wanted.len())?;
    let target = arguments
        .target_dir
        .unwrap_or_else(|| root().join("target/mutations"));
    let binaries = build(copy.path(), &target, &wanted)?;
    let simulation = match arguments.simulate {
        Some(seconds) => Some(Simulation::build(copy.path(), &target, seconds)?),
        None => None,
    };
    let built = clock.wall_ms();
    writeln!(out, "built in {} s", (built - began) / 1_000)?;

    let mut survivors = 0;
    let mut table = vec![];
    let mut is_green = BTreeMap::new();
    for (number, mutation) in &wanted {
        let began = clock.wall_ms();
        let Mutation { guard, test, .. } = mutation;
        let found = binaries
            .get(&mutation.binary())
            .and_then(|binary| binary.find(test));
        let outcome = match found {
            None => "TEST NOT FOUND",
            Some(run) => {
                let green = is_green.entry((mutation.binary(), test));
                if *green.or_insert_with(|| run.ends(&clock, None) == Ended::Green) {
                    match run.ends(&clock, Some(*number)) {
                        Ended::Red => "red",
                        Ended::Green => "NOT RED",
                        Ended::Never => "DOES NOT END",
                    }
                } else {
                    "RED WITH ITS GUARD"
                }
            }
        };
        survivors += u32::from(outcome != "red");
        let seconds = (clock.wall_ms() - began) / 1_000;
        writeln!(out, "{outcome}: {guard} ({test}, {seconds} s)")?;
        out.flush()?;
        if let Some(simulation) = &simulation {
            let hazards: Vec<&str> = mutation.hazards.iter().map(String::as_str).collect();
            let hazards = hazards.join(", ");
            let package = &mutation.package;
            let package = package.trim_start_matches("milonga-");
            let runs = simulation.runs_until_red(*number)?;
            table.push(format!(
                "| {hazards} | {guard} | {package}: {test} | {runs} |"
            ));
        }
    }
    for row in table {
        writeln!(out, "{row}")?;
    }
    let count = wanted.len();
    let seconds = (clock.wall_ms() - began) / 1_000;
    writeln!(out, "mutations: {count}, {survivors} not red, {seconds} s")?;
    Ok(ExitCode::from(u8::from(survivors > 0)))
}

/// Copies the sources without hidden files and build results.
fn copy_sources(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with('.') || name == "target" {
            continue;
        }
        let from = entry.path();
        let to = to.join(&name);
        if entry.file_type()?.is_dir() {
            copy_sources(&from, &to)?;
        } else {
            std::fs::write(&to, std::fs::read(&from)?)?;
        }
    }
    Ok(())
}

fn weave(copy: &Path, wanted: &[(usize, &Mutation)]) -> anyhow::Result<()> {
    let mut files: BTreeMap<&str, Vec<(usize, &Mutation)>> = BTreeMap::new();
    for (number, mutation) in wanted {
        files
            .entry(&mutation.file)
            .or_default()
            .push((*number, mutation));
    }
    for (file, mutations) in files {
        let path = copy.join(file);
        let text = std::fs::read_to_string(&path).with_context(|| file.to_owned())?;
        let text =
            add_mutations(&text, &mutations).map_err(|why| anyhow::anyhow!("{file}: {why}"))?;
        std::fs::write(&path, text)?;
    }
    Ok(())
}

/// The simulator, built with all mutations.
struct Simulation {
    path: PathBuf,
    seconds: u64,
}

impl Simulation {
    fn build(copy: &Path, target: &Path, seconds: u64) -> anyhow::Result<Self> {
        let target = std::path::absolute(target)?;
        let mut cargo = cargo();
        cargo.current_dir(copy).args(["build", "--profile", "sim"]);
        cargo.args(["--package", "tests", "--bin", "sim", "--target-dir"]);
        if !cargo.arg(&target).status()?.success() {
            bail!("the simulator does not build");
        }
        let path = target.join("sim/sim");
        Ok(Self { path, seconds })
    }

    /// Runs simulations without guard `number`. Returns the scenario and number of the first run
    /// that fails, or the number of runs that passed.
    fn runs_until_red(&self, number: usize) -> anyhow::Result<String> {
        let mut command = Command::new(&self.path);
        command.args(["--from", "1", "--seeds", "1000000", "--hashes", "--seconds"]);
        command.arg(self.seconds.to_string());
        command.env(SWITCH, number.to_string());
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let stdout = child.stdout.take().context("it prints")?;
        let mut runs = 0;
        let mut red = None;
        for line in BufReader::new(stdout).lines() {
            let line = line?;
            runs += u64::from(line.contains(": hash "));
            if let Some(what) = line.strip_prefix("FAILED: ") {
                let scenario = what.split(',').next().unwrap_or(what);
                red = Some(format!("{runs}, {scenario}"));
                break;
            }
        }
        let _ = child.kill();
        child.wait()?;
        Ok(red.unwrap_or_else(|| format!("- ({runs})")))
    }
}

fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()))
}

/// A message of cargo about a build artifact.
#[derive(Deserialize)]
struct Built {
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// A test binary.
struct Binary {
    path: PathBuf,
    folder: PathBuf,
    tests: Vec<String>,
}

/// Builds the test binaries of `wanted`. Returns them by name.
fn build(
    copy: &Path,
    target: &Path,
    wanted: &[(usize, &Mutation)],
) -> anyhow::Result<BTreeMap<String, Binary>> {
    let packages: BTreeSet<&String> = wanted.iter().map(|(_, one)| &one.package).collect();
    let targets: BTreeSet<&Vec<String>> = wanted.iter().map(|(_, one)| &one.target).collect();
    let mut cargo = cargo();
    cargo.current_dir(copy).args(["test", "--no-run"]);
    cargo.arg("--message-format=json-render-diagnostics");
    cargo.arg("--target-dir").arg(std::path::absolute(target)?);
    cargo.args(packages.into_iter().flat_map(|name| ["--package", name]));
    cargo.args(targets.into_iter().flatten());
    let output = cargo.output()?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let errors: Vec<&str> = said
            .split("\n\n")
            .filter(|part| part.contains("error"))
            .collect();
        bail!("a mutation does not compile:\n{}", errors.join("\n\n"));
    }
    let mut binaries = BTreeMap::new();
    for line in String::from_utf8(output.stdout)?.lines() {
        let built: Built = serde_json::from_str(line)?;
        if let (Some(path), Some(target), Some(manifest)) =
            (built.executable, built.target, built.manifest_path)
            && built.profile.is_some_and(|profile| profile.test)
        {
            let list = Command::new(&path)
                .args(["--list", "--format", "terse"])
                .output()?;
            let list = String::from_utf8(list.stdout)?;
            let tests = list
                .lines()
                .filter_map(|line| line.strip_suffix(": test"))
                .map(str::to_owned)
                .collect();
            let folder = manifest.parent().unwrap_or(copy).to_owned();
            if binaries.contains_key(&target.name) {
                bail!("two test programs are named `{}`; rename one", target.name);
            }
            binaries.insert(
                target.name,
                Binary {
                    path,
                    folder,
                    tests,
                },
            );
        }
    }
    Ok(binaries)
}

/// The result of a test.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Ended {
    Green,
    Red,
    /// Not finished within [`TEST_MS_MAX`].
    Never,
}

/// One test of a binary.
struct Run<'a> {
    binary: &'a Binary,
    test: &'a str,
}

impl Binary {
    fn find(&self, name: &str) -> Option<Run<'_>> {
        let is_it = |test: &&String| test.rsplit("::").next() == Some(name);
        let test = self.tests.iter().find(is_it)?;
        Some(Run { binary: self, test })
    }
}

impl Run<'_> {
    /// Runs the test, without guard `without` if there is one.
    fn ends(&self, clock: &Clock, without: Option<usize>) -> Ended {
        let mut command = Command::new(&self.binary.path);
        command
            .args(["--include-ignored", "--exact", self.test])
            .current_dir(&self.binary.folder);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        if let Some(number) = without {
            command.env(SWITCH, number.to_string());
        }
        let Ok(mut child) = command.spawn() else {
            return Ended::Never;
        };
        let began = clock.wall_ms();
        while clock.wall_ms() - began < TEST_MS_MAX {
            match child.try_wait() {
                Ok(Some(status)) if status.success() => return Ended::Green,
                Ok(Some(_)) => return Ended::Red,
                Ok(None) | Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        }
        let _ = child.kill().and_then(|()| child.wait());
        Ended::Never
    }
}
