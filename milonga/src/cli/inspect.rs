//! `milonga inspect`: prints and checks the directory of a stopped server.

use std::fmt::Write;
use std::io::ErrorKind;
use std::path::Path;

use indicatif::BinaryBytes;
use milonga_archive::backup::{CHUNKS, MANIFESTS, VerifyDepth};
use milonga_buckets::BackupLocation;
use milonga_host::fs::FsDisk;
use milonga_layout::{Acceptor, LayoutStore, OpenError as LayoutError, StoreOwner};
use milonga_logunit::store::OpenError;
use milonga_logunit::store::inspect::{self, FileReport, InspectionReport, StoreViolation};
use milonga_wire::{ClusterId, Identity, Term};
use serde::Serialize;

use super::context::{CommandContext, block_on};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, json, line, or_dash, table};
use crate::serve::ServerRole;
use crate::serve::local_path::path_or_bucket;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga inspect milonga-dev/unit-1
  milonga inspect --records -o json /var/lib/milonga/unit-1
  milonga inspect s3://backups/milonga")]
pub(super) struct InspectArguments {
    /// Directory of the server or the backup, or the URL of a bucket.
    #[arg(value_parser = path_or_bucket())]
    dir: BackupLocation,
    /// Checks only the index of a backup and the sizes of its chunks, and reads no records.
    #[arg(long, conflicts_with_all = ["records", "repair"])]
    quick: bool,
    /// Also prints position, kind, stamp and length of each record of a log unit.
    #[arg(long)]
    records: bool,
    /// Writes missing or damaged indexes of intact files again, which speeds up a start. Restores
    /// no record.
    #[arg(long, conflicts_with = "records")]
    repair: bool,
}

#[derive(Serialize)]
struct PrintedUnit<'a> {
    role: ServerRole,
    #[serde(flatten)]
    report: &'a InspectionReport,
}

#[derive(Serialize)]
struct PrintedLayoutServer {
    role: ServerRole,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<Identity>,
    /// Number of decided layouts, from term 0 on.
    layouts: usize,
    term: Option<Term>,
    vote: Option<Term>,
    bytes: u64,
    violations: Vec<StoreViolation>,
}

impl InspectArguments {
    pub(super) fn run(&self, context: &CommandContext) -> Outcome {
        crate::output::ignore_closed_stdout();
        let is_backup = |dir: &Path| [MANIFESTS, CHUNKS].iter().any(|it| dir.join(it).is_dir());
        match &self.dir {
            BackupLocation::Folder(dir) if !self.quick && !is_backup(dir) => {
                self.inspect_server(context, dir)
            }
            _ if self.records || self.repair => Err(Failure::usage(
                "--records and --repair are for log units; `milonga cluster backup --verify` repairs a backup",
            )),
            backup => {
                let depth = if self.quick {
                    VerifyDepth::Sizes
                } else {
                    VerifyDepth::Contents
                };
                block_on(context, super::backup::inspect(context, backup, depth))
            }
        }
    }

    fn inspect_server(&self, context: &CommandContext, dir: &Path) -> Outcome {
        let open = if self.repair {
            FsDisk::existing
        } else {
            FsDisk::read_only
        };
        let disk = open(dir).map_err(|why| {
            let text = format!(
                "cannot use {}: {why}; expected a server's directory",
                self.dir
            );
            match why.kind() {
                ErrorKind::NotFound => Failure::not_found(text),
                _ => Failure::failed(text),
            }
        })?;

        let found = match self.log_unit(&disk)? {
            Err(OpenError::OtherKind) => return self.inspect_layout_server(context, &disk),
            found => found,
        };
        let report = found.map_err(|error| {
            let code = match &error {
                OpenError::DamagedIdentity => FailureKind::Damage,
                OpenError::Empty => FailureKind::NotFound,
                _ => FailureKind::Failed,
            };
            Failure::new(code, error).about(&self.dir)
        })?;

        let unit = PrintedUnit {
            role: ServerRole::LogUnit,
            report: &report,
        };
        context.output.one(&unit, || format_unit(&report))?;
        self.check_violations(
            report.violations.len(),
            "repair a log unit with `milonga cluster repair`",
        )
    }

    fn log_unit(&self, disk: &FsDisk) -> Outcome<Result<InspectionReport, OpenError>> {
        if !self.records {
            return Ok(inspect::inspect(disk, self.repair));
        }
        let mut printed = Ok(());
        let mut show = |shown: &inspect::InspectedRecord| {
            if printed.is_ok() {
                printed = line(&json(shown));
            }
        };
        let report = inspect::walk(disk, &mut show);
        printed.map(|()| report)
    }

    /// The attempt to read the directory as a log unit's has locked it already.
    fn inspect_layout_server(&self, context: &CommandContext, disk: &FsDisk) -> Outcome {
        let about = |error| Failure::from(error).about(&self.dir);
        let report = match read_layout_server(disk) {
            Ok(report) => report,
            Err(error @ (LayoutError::Damaged { .. } | LayoutError::History(_))) => {
                PrintedLayoutServer::damaged(&error)
            }
            Err(error) => return Err(about(error)),
        };
        context.output.one(&report, || report.format())?;
        let hint = "move the directory away, and replace the layout server";
        self.check_violations(report.violations.len(), hint)
    }

    fn check_violations(&self, violations: usize, hint: &str) -> Outcome {
        let dir = &self.dir;
        match violations {
            0 => Ok(()),
            count => Err(Failure::damage(format!(
                "{count} in {dir}; {hint}",
                count = counted(count, "violation")
            ))),
        }
    }
}

/// Reads all files and checks that each decision follows from the one before it.
fn read_layout_server(disk: &FsDisk) -> Result<PrintedLayoutServer, LayoutError> {
    let found = LayoutStore::read(disk)?.ok_or_else(|| LayoutError::Foreign {
        file: "identity".to_owned(),
    })?;
    let StoreOwner {
        cluster,
        name,
        identity,
    } = found.format;
    let vote = found.vote.as_ref().map(|vote| vote.term);
    let layouts = found.decided.len();
    Acceptor::recover(cluster, identity, found.decided, found.vote)?;

    Ok(PrintedLayoutServer {
        role: ServerRole::Layout,
        name: Some(name.to_string()),
        cluster: Some(cluster),
        identity: Some(identity),
        layouts,
        term: (layouts as u64).checked_sub(1).map(Term),
        vote,
        bytes: found.bytes,
        violations: vec![],
    })
}

impl PrintedLayoutServer {
    fn damaged(error: &LayoutError) -> Self {
        let file = match error {
            LayoutError::Damaged { file, .. } => file.clone(),
            _ => String::new(),
        };
        let violation = StoreViolation {
            file,
            offset: 0,
            what: error.to_string(),
        };
        Self {
            role: ServerRole::Layout,
            name: None,
            cluster: None,
            identity: None,
            layouts: 0,
            term: None,
            vote: None,
            bytes: 0,
            violations: vec![violation],
        }
    }

    fn format(&self) -> String {
        let mut text = match (&self.name, self.cluster) {
            (Some(name), Some(cluster)) => format!(
                "{name} of cluster {cluster}, a layout server\nterm {}   voted in {}   {}   {}",
                or_dash(self.term),
                or_dash(self.vote),
                counted(self.layouts, "layout"),
                BinaryBytes(self.bytes)
            ),
            _ => "a layout server".to_owned(),
        };
        for violation in &self.violations {
            let _ = write!(text, "\nviolation: {}", violation.what);
        }
        text
    }
}

fn format_unit(report: &InspectionReport) -> String {
    let head = format!(
        "{} of cluster {}\nterm {}   trimmed {}   end {}   watermark {}   {} checked   {}\n\n",
        report.name,
        report.cluster,
        report.term,
        report.trimmed,
        report.end,
        report.watermark,
        counted(report.checked, "record"),
        counted(report.spares, "spare file")
    );

    let columns = [
        "FILE",
        "BYTES",
        "USED",
        "BATCHES",
        "RECORDS",
        "JUNK",
        "POSITIONS",
        "FOOTER",
    ];
    let mut text = head + &table(&columns, report.files.iter().map(file_row));
    for (word, found) in [("violation", &report.violations), ("note", &report.notes)] {
        for StoreViolation { file, offset, what } in found {
            let _ = write!(text, "\n{word}: {file} at {offset}: {what}");
        }
    }
    text
}

fn file_row(file: &FileReport) -> Vec<String> {
    vec![
        file.number.to_string(),
        BinaryBytes(file.bytes).to_string(),
        BinaryBytes(file.data_bytes).to_string(),
        file.batches.to_string(),
        file.records.to_string(),
        file.junk.to_string(),
        or_dash(file.span),
        file.footer.to_owned(),
    ]
}
