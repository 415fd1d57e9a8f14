//! Feeds decoders with slightly damaged input, on any compiler. The first input that breaks one is
//! kept in a file.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use milonga_host::{Clock, Random};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tests::decoders::{ALL, Decoder, mutated, named};

/// Memory limit of the process: it is killed if a few bytes make a decoder allocate more.
const MEMORY: u64 = 2 << 30;

/// Feeds decoders with slightly damaged copies of valid input.
#[derive(Debug, Parser)]
#[command(after_help = "Example: decoders --executions 1000000 --only frames")]
struct Arguments {
    /// Inputs per decoder.
    #[arg(long, default_value_t = 100_000)]
    executions: u64,
    /// Only this decoder.
    #[arg(long)]
    only: Option<String>,
    /// Seed of the changes; random by default.
    #[arg(long)]
    seed: Option<u64>,
    /// Decodes this file with the decoder of `--only`, and nothing else.
    #[arg(long, requires = "only")]
    file: Option<PathBuf>,
    /// Writes valid inputs to subfolders of this one, as a corpus for libFuzzer.
    #[arg(long, value_name = "FOLDER")]
    write_corpus: Option<PathBuf>,
}

fn main() -> io::Result<ExitCode> {
    let arguments = Arguments::parse();
    let limit = Rlimit {
        current: Some(MEMORY),
        ..getrlimit(Resource::As)
    };
    setrlimit(Resource::As, limit)?;
    let mut out = io::stdout();
    let wanted: Vec<&Decoder> = match &arguments.only {
        Some(name) => {
            let Some(decoder) = named(name) else {
                let names: Vec<&str> = ALL.iter().map(|decoder| decoder.name).collect();
                writeln!(
                    out,
                    "no decoder is called `{name}`; there are {}",
                    names.join(", ")
                )?;
                return Ok(ExitCode::from(2));
            };
            vec![decoder]
        }
        None => ALL.iter().collect(),
    };
    if let (Some(file), [decoder]) = (&arguments.file, wanted.as_slice()) {
        (decoder.read)(&std::fs::read(file)?);
        writeln!(out, "{}: read, and nothing broke", decoder.name)?;
        return Ok(ExitCode::SUCCESS);
    }
    let seed = arguments.seed.unwrap_or_else(|| Random::real().next());
    for decoder in wanted {
        if let Some(folder) = &arguments.write_corpus {
            write_corpus(decoder, &folder.join(decoder.name))?;
            continue;
        }
        let samples = (decoder.samples)();
        let random = Random::seeded(seed);
        let began = Clock::real().wall_ms();
        for number in 0..arguments.executions {
            let bytes = mutated(&random, &samples);
            if catch_unwind(AssertUnwindSafe(|| (decoder.read)(&bytes))).is_err() {
                let file = std::env::temp_dir().join(format!("{}-{seed}-{number}", decoder.name));
                std::fs::write(&file, &bytes)?;
                let name = decoder.name;
                let file = file.display();
                writeln!(
                    out,
                    "BROKEN: {name}; replay: decoders --only {name} --file {file}"
                )?;
                return Ok(ExitCode::FAILURE);
            }
        }
        let took = Clock::real().wall_ms() - began;
        writeln!(
            out,
            "{}: {} executions from {} samples, seed {seed}, {took} ms: nothing broke",
            decoder.name,
            arguments.executions,
            samples.len()
        )?;
        out.flush()?;
    }
    Ok(ExitCode::SUCCESS)
}

fn write_corpus(decoder: &Decoder, folder: &std::path::Path) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    for (number, sample) in (decoder.samples)().iter().enumerate() {
        std::fs::write(folder.join(format!("{number:03}")), sample)?;
    }
    Ok(())
}
