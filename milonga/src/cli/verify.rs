//! `milonga cluster verify`, for a running cluster or the directories of a stopped one, and
//! `milonga cluster repair`.

use std::path::PathBuf;

use milonga_archive::stopped_cluster::StoppedCluster;
use milonga_client::verify::{self, VerificationResult, VerifyOptions};
use milonga_node::repair::repair_units;
use milonga_wire::{ServerName, Span};

use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice, progress, show_on};
use crate::serve::local_path::local_path;

/// Most spans and violations printed of each kind.
const SHOWN_MAX: usize = 20;

#[derive(Debug, clap::Args)]
pub(super) struct VerifyArguments {
    /// Directories of log units and layout servers of a stopped cluster, instead of a running one.
    #[arg(long, num_args = 1.., value_name = "DIR", value_parser = local_path())]
    dirs: Vec<PathBuf>,
    /// Maximum bytes read per second, of all units together.
    #[arg(long, value_name = "BYTES/S", conflicts_with = "dirs", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(super) struct RepairArguments {
    /// Name of the log unit [default: all units].
    unit: Option<ServerName>,
}

impl VerifyArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let findings = if self.dirs.is_empty() {
            self.online(context).await?
        } else {
            let stopped = StoppedCluster::open(&self.dirs)?;
            if stopped.layout().is_none() {
                notice(
                    "note: missing records are found only with the directory of a layout server",
                );
            }
            stopped.verify()
        };

        context
            .output
            .one(&findings, || format_findings(&findings))?;
        if !findings.is_bad() {
            return check_complete(&findings);
        }

        let damaged: u64 = findings.damaged.iter().map(|unit| unit.positions).sum();
        Err(Failure::damage(format!(
            "{}, {}; run `milonga cluster repair` for damage; after a violation, keep all directories and report it",
            counted(findings.violations_total, "violation"),
            counted(damaged, "damaged position")
        )))
    }

    async fn online(&self, context: &CommandContext) -> Outcome<VerificationResult> {
        let log = context.cluster.connect_passive(None)?;
        let options = VerifyOptions {
            bytes_per_second: self.rate,
        };
        let bar = progress(Some(0), "positions");
        let findings = verify::verify(&log, &options, &show_on(&bar)).await;
        bar.finish_and_clear();
        Ok(findings?)
    }
}

impl RepairArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let layout = &log.newest_layout().await?.layout;
        let all = repair_units(&log, layout, self.unit).await?;

        context.output.one(&all, || {
            let filled = match all.filled {
                0 => String::new(),
                count => format!(
                    "\nfilled {count} that no unit held with junk",
                    count = counted(count, "position")
                ),
            };
            format!(
                "{} restored in term {}{filled}{}",
                counted(all.restored, "position"),
                all.term,
                format_spans("lost on every unit", &all.lost)
            )
        })?;

        if let Some(error) = all.failed {
            return Err(error.into());
        }
        if all.lost.is_empty() {
            return Ok(());
        }
        let text = "some positions are lost on every listed unit that held them; \
                    look for a copy of a unit's directory, or declare them lost; \
                    after that, `milonga cluster reset-unit ADDRESS --append` appends those that a removed unit holds";
        Err(Failure::damage(text))
    }
}

/// Fails if some units were not compared: they may hold anything.
fn check_complete(findings: &VerificationResult) -> Outcome {
    let units: Vec<&str> = findings.unreachable.keys().map(String::as_str).collect();
    if units.is_empty() {
        return Ok(());
    }
    Err(Failure::unavailable(format!(
        "verification is incomplete: {} did not answer; start them, or add their directories",
        units.join(", ")
    )))
}

fn format_findings(findings: &VerificationResult) -> String {
    let mut text = format!(
        "{} and {} checked   {}",
        counted(findings.checked, "position"),
        counted(findings.streams, "stream"),
        counted(findings.violations_total, "violation")
    );

    for violation in findings.violations.iter().take(SHOWN_MAX) {
        text += &format!("\nviolation: {}: {}", violation.code, violation.text);
    }
    for damage in &findings.damaged {
        let what = format!(
            "damaged on {} ({})",
            damage.unit,
            counted(damage.positions, "position")
        );
        text += &format_spans(&what, &damage.spans);
    }

    text += &format_spans("unknown to all units", &findings.lost);
    text += &format_spans("holes", &findings.holes);
    text += &format_spans("not on the whole chain yet", &findings.incomplete);
    for unit in &findings.trims_behind {
        text += &format!("\ntrim incomplete: {unit}");
    }
    for unit in &findings.torn {
        text += &format!("\nincomplete after a crash or damage: {unit}");
    }
    for (unit, why) in &findings.unreachable {
        text += &format!("\nnot compared: {unit}: {why}");
    }
    text
}

fn format_spans(what: &str, spans: &[Span]) -> String {
    if spans.is_empty() {
        return String::new();
    }
    let shown: Vec<String> = spans.iter().take(SHOWN_MAX).map(Span::to_string).collect();
    let more = spans.len().saturating_sub(SHOWN_MAX);
    let more = if more > 0 {
        format!(" and {more} more")
    } else {
        String::new()
    };
    format!("\n{what}: {}{more}", shown.join(" "))
}
