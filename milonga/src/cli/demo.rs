//! `milonga demo`: writers and servers that die, on a local cluster of real processes.
//!
//! The tour begins with head-to-tail writes, and switches to parallel ones before servers are
//! killed.

mod dead_writer;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use indicatif::BinaryBytes;
use milonga_client::control::ChangeRequest;
use milonga_client::verify::VerifyOptions;
use milonga_client::{Log, Span, Term};
use milonga_objects::{Map, Objects};
use milonga_wire::WriteMode;
use serde::Serialize;

use self::dead_writer::{ResolvedPosition, WriterProgress};
use super::context::{CommandContext, block_on};
use crate::dev;
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice};

const RECORD_BYTES: usize = 4 << 10;
const KEY_COUNT: u32 = 100;
/// Files that exist on most machines.
const DEFAULT_FILES: [&str; 4] = [
    "README.md",
    "/etc/services",
    "/etc/protocols",
    "/etc/passwd",
];

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga demo
  milonga demo --file big.bin -o json")]
pub(super) struct DemoArguments {
    /// Directory of the cluster [default: a temporary directory, removed afterwards].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// File to append.
    #[arg(long)]
    file: Option<PathBuf>,
}

#[derive(Default, Serialize)]
struct DemoSummary {
    file: String,
    bytes: u64,
    records: u64,
    keys: u32,
    terms: Vec<u64>,
    /// Write modes of the cluster, in the order in which they were used.
    writes: Vec<WriteMode>,
    half_written: ResolvedPosition,
    hole: ResolvedPosition,
    /// Entries that were compared between log units.
    checked: u64,
    verified: bool,
}

impl DemoArguments {
    pub(super) fn run(&self, context: &CommandContext) -> Outcome {
        let own = tempfile::tempdir()
            .map_err(|why| Failure::failed(format!("no temporary directory: {why}")))?;
        let dir = self
            .dir
            .clone()
            .unwrap_or_else(|| own.path().join("cluster"));
        let file = self.file()?;
        notice(
            "1. starting a cluster: 3 layout servers, 2 sequencers, 2 chains of 3 log units, a spare; clients write head to tail",
        );
        let cluster = dev::ClusterChild::start(&dir, WriteMode::Chain)?;
        block_on(context, run_tour(context, &cluster, &file))
    }

    fn file(&self) -> Outcome<PathBuf> {
        let usual = || {
            DEFAULT_FILES
                .iter()
                .map(PathBuf::from)
                .find(|path| path.exists())
        };
        let none = || Failure::usage("there is no file to append; try --file FILE");
        self.file.clone().or_else(usual).ok_or_else(none)
    }
}

async fn run_tour(context: &CommandContext, cluster: &dev::ClusterChild, path: &Path) -> Outcome {
    let log = cluster.connect()?;
    let original = std::fs::read(path).map_err(|why| Failure::file(path, why))?;
    let mut summary = DemoSummary {
        file: path.display().to_string(),
        bytes: original.len() as u64,
        ..DemoSummary::default()
    };
    summary.terms.push(log.layout().await?.layout.term.0);

    let records: Vec<Bytes> = original
        .chunks(RECORD_BYTES)
        .map(Bytes::copy_from_slice)
        .collect();
    let positions = log.producer(&[]).append(&records).await?;
    summary.records = positions.len() as u64;
    let span = match (positions.first(), positions.last()) {
        (Some(first), Some(last)) => Span::new(*first, last.next()),
        _ => return Err(Failure::usage("the file is empty; try --file FILE")),
    };
    notice(format_args!(
        "2. appended {} ({}) at {span}",
        path.display(),
        BinaryBytes(summary.bytes)
    ));
    verify_file(&log, span, &original).await?;
    notice("3. read it back: byte for byte the same");

    verify_keys(&log).await?;
    summary.keys = KEY_COUNT;
    notice(format_args!(
        "4. put {KEY_COUNT} keys of a replicated map and got them back"
    ));

    show_dead_writers(&log, &mut summary).await?;
    switch_to_parallel(&log, &mut summary).await?;

    let sequencer = log.layout().await?.layout.sequencer.name.to_string();
    cluster.kill(&sequencer)?;
    let (term, name) = await_next_term(&log, "after").await?;
    summary.terms.push(term.0);
    notice(format_args!(
        "8. killed {sequencer} (SIGKILL): {name} issues positions in term {term}"
    ));

    let unit = first_chain(&log).await?.swap_remove(0);
    cluster.kill(&unit)?;
    let (term, _) = await_next_term(&log, "evicted").await?;
    summary.terms.push(term.0);
    let replacement = first_chain(&log).await?.pop().unwrap_or_default();
    notice(format_args!(
        "9. killed {unit} (SIGKILL), the head of a chain: removed in term {term}, and {replacement} took its place"
    ));

    // A caretaker may have done so already.
    log.control().heal("the demonstration").await?;
    let healed = log.newest_layout().await?.layout.term;
    summary.terms.push(healed.0);
    notice(format_args!(
        "10. copied the older records to it: fully replicated in term {healed}"
    ));

    verify_file(&log, span, &original).await?;
    verify_keys(&log).await?;
    let findings =
        milonga_client::verify::verify(&log, &VerifyOptions::default(), &|_, _| {}).await?;
    if findings.is_bad() {
        return Err(Failure::damage(
            "log units of one chain differ; run `milonga cluster verify`",
        ));
    }

    summary.checked = findings.checked;
    summary.verified = true;
    notice(format_args!(
        "11. everything is still there, byte for byte, key for key; {} copies were compared, none differs\n",
        findings.checked
    ));
    context.output.one(&summary, || {
        format!(
            "{} bytes in {} and {} keys survived two kills, in terms {:?}",
            summary.bytes,
            counted(summary.records, "record"),
            summary.keys,
            summary.terms
        )
    })
}

async fn show_dead_writers(log: &Log, summary: &mut DemoSummary) -> Outcome {
    summary.half_written = dead_writer::stage(log, WriterProgress::WroteHead).await?;
    notice(format_args!(
        "5. a writer stopped after the head of its chain, at position {}: the next reader completed the write\n{}",
        summary.half_written.position, summary.half_written
    ));
    summary.hole = dead_writer::stage(log, WriterProgress::TookToken).await?;
    notice(format_args!(
        "6. a writer took position {} and wrote nothing: the next reader filled the hole with junk, which readers skip\n{}",
        summary.hole.position, summary.hole
    ));
    Ok(())
}

async fn switch_to_parallel(log: &Log, summary: &mut DemoSummary) -> Outcome {
    summary
        .writes
        .push(log.newest_layout().await?.layout.writes());
    let request = ChangeRequest::Writes(WriteMode::Parallel);
    let decided = log.control().apply(&request, "the demonstration").await?;
    let term = decided.layout.term;
    summary.writes.push(decided.layout.writes());
    summary.terms.push(term.0);
    let position = log.append("to all units at once").await?;
    notice(format_args!(
        "7. switched the running cluster to parallel writes in term {term}: record {position} went to all its replicas at once"
    ));
    Ok(())
}

/// Names of the units of the first chain, head first.
async fn first_chain(log: &Log) -> Outcome<Vec<String>> {
    let decided = log.newest_layout().await?;
    let layout = &decided.layout;
    let units = layout.units_of(&layout.open_segment().chains[0]);
    Ok(units.map(|unit| unit.name.to_string()).collect())
}

/// Appends a record once the cluster accepts it, and returns the term and its sequencer.
async fn await_next_term(log: &Log, record: &'static str) -> Outcome<(Term, String)> {
    log.with_deadline(std::time::Duration::from_secs(60))
        .append(record)
        .await?;
    let decided = log.newest_layout().await?;
    let layout = &decided.layout;
    Ok((layout.term, layout.sequencer.name.to_string()))
}

async fn verify_file(log: &Log, span: Span, content: &[u8]) -> Outcome {
    let entries = log.read_range(span).await?;
    let read: Vec<u8> = entries
        .iter()
        .filter_map(|entry| entry.payload())
        .flatten()
        .copied()
        .collect();
    if read == content {
        return Ok(());
    }
    Err(Failure::damage(format!(
        "the records read at {span} differ from those appended"
    )))
}

async fn verify_keys(log: &Log) -> Outcome {
    let map = Map::open(&Objects::new(log), "demo").await?;
    for number in 0..KEY_COUNT {
        let key = format!("key-{number}");
        let value = format!("value-{number}");
        if map.get_stale(key.as_bytes()).is_none() && map.get(key.as_bytes()).await?.is_none() {
            map.put(key, value).await?;
        }
    }

    for number in 0..KEY_COUNT {
        let found = map.get(format!("key-{number}").as_bytes()).await?;
        if found.is_none_or(|found| found.value != format!("value-{number}")) {
            return Err(Failure::damage(format!(
                "key-{number} does not have the value that was put"
            )));
        }
    }
    Ok(())
}
