//! `milonga cluster verify`, for a running cluster or the directories of a stopped one, and
//! `milonga cluster repair`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use milonga_client::control::RepairError;
use milonga_client::verify::{
    ChainAnswer, ComparedRecord, PositionSum, StreamTrails, UnitAnswer, VerificationResult,
    VerifyOptions, judge,
};
use milonga_client::{control, verify};
use milonga_logunit::storage::SlotContent;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{Chain, Identity, Layout, Position, ServerName, Span, StreamId, StreamLink};

use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::local_path::local_path;
use crate::output::{counted, notice, printed, progress, show_on};
use crate::stopped_cluster::StoppedCluster;

/// Streams per page of a directory's index.
const STREAMS_PAGE: usize = 4_096;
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
            if stopped.layout.is_none() {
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
        let layout = log.newest_layout().await?.layout.clone();
        let units = match self.unit {
            Some(unit) => vec![unit],
            None => layout.units.into_iter().map(|unit| unit.name).collect(),
        };
        let mut all = printed! {
            term: layout.term,
            restored: 0,
            filled: 0,
            lost: Vec::<Span>::new(),
            units: Vec::<ServerName>::new(),
        };
        let mut failed = None;
        for unit in units {
            // A unit that is down holds up only the units of its own chains.
            let done = match control::repair(&log, &unit).await {
                Ok(done) => done,
                Err(error @ RepairError::Unit(_)) => {
                    failed.get_or_insert(error);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            all.filled += done.filled;
            all.term = done.term;
            all.restored += done.restored;
            if done.restored + done.filled > 0 || !done.lost.is_empty() {
                all.units.push(unit);
            }
            let new = done
                .lost
                .into_iter()
                .filter(|span| !all.lost.contains(span));
            let new: Vec<Span> = new.collect();
            all.lost.extend(new);
        }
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
        if let Some(error) = failed {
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

impl StoppedCluster {
    fn verify(mut self) -> VerificationResult {
        let mut findings = VerificationResult::default();
        let torn = self.units.iter().filter(|unit| !unit.synced);
        findings.torn = torn.map(|unit| unit.name.clone()).collect();
        let trims: Vec<(String, Position)> = self
            .units
            .iter()
            .map(|unit| (unit.name.clone(), unit.trimmed))
            .collect();
        let end = self
            .units
            .iter()
            .map(|unit| unit.end)
            .max()
            .unwrap_or_default();
        let named: Vec<(&str, Position)> = trims
            .iter()
            .map(|(name, at)| (name.as_str(), *at))
            .collect();
        findings.trims(&named, end);
        let start = trims.iter().map(|(_, at)| *at).max().unwrap_or_default();
        let all = Span::new(start, end);
        let mut trails = StreamTrails::default();
        let layout = self.layout.clone();
        for (members, chain, span) in self.chain_ranges(layout.as_ref(), all) {
            self.verify_range(&members, chain, span, &mut trails, &mut findings);
        }
        findings.streams = trails.len() as u64;
        self.indexes(all, &trails, &mut findings);
        findings
    }

    /// Cuts `all` by chains: members head first, their chain if there is a layout, and their range.
    fn chain_ranges<'a>(
        &self,
        layout: Option<&'a Layout>,
        all: Span,
    ) -> Vec<(Vec<ChainMember>, Option<&'a Chain>, Span)> {
        let Some(layout) = layout else {
            let units = self.units.iter().enumerate();
            let members = units.map(|(number, unit)| ChainMember {
                name: unit.name.clone(),
                number: Some(number),
            });
            return vec![(members.collect(), None, all)];
        };
        let numbers: BTreeMap<Identity, usize> = self
            .units
            .iter()
            .enumerate()
            .map(|(number, unit)| (unit.identity, number))
            .collect();
        let slices = layout.slices(all).map(|(chain, _, span)| {
            let members = layout.units_of(chain).map(|unit| ChainMember {
                name: unit.name.to_string(),
                number: numbers.get(&unit.identity).copied(),
            });
            (members.collect(), Some(chain), span)
        });
        slices.collect()
    }

    fn verify_range(
        &mut self,
        members: &[ChainMember],
        chain: Option<&Chain>,
        span: Span,
        trails: &mut StreamTrails,
        findings: &mut VerificationResult,
    ) {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        for member in members.iter().filter(|member| member.number.is_none()) {
            let why = "its directory was not given";
            let unreachable = &mut findings.unreachable;
            unreachable
                .entry(member.name.clone())
                .or_insert_with(|| why.to_owned());
        }
        for position in span.positions() {
            let mut links: Option<Vec<StreamLink>> = None;
            let answers: Vec<UnitAnswer> = members
                .iter()
                .map(|member| self.read_position(member.number, position, &mut links))
                .collect();
            let verdict = judge(&answers, chain);
            if verdict == ChainAnswer::Hole && chain.is_none() {
                continue;
            }
            if let Some(links) = links {
                let holders = members.iter().zip(&answers).filter_map(|(member, it)| {
                    let holds = matches!(it, UnitAnswer::Data(_));
                    member.number.filter(|_| holds).map(|number| number as u16)
                });
                trails.note(position, &links, holders, findings);
            }
            findings.note(position, &names, &answers, verdict);
        }
    }

    fn read_position(
        &mut self,
        number: Option<usize>,
        position: Position,
        links: &mut Option<Vec<StreamLink>>,
    ) -> UnitAnswer {
        let watermark = self.watermark;
        let Some(view) = number.map(|number| &mut self.units[number]) else {
            return UnitAnswer::Silent;
        };
        match view.run(Span::one(position)).0 {
            // Everything below the watermark was on every unit, so a gap there is a loss.
            SlotContent::Absent if !view.synced && position < watermark => UnitAnswer::Unknown,
            SlotContent::Absent if view.lacks && position < view.end => UnitAnswer::Unknown,
            SlotContent::Absent => UnitAnswer::Unwritten,
            SlotContent::Junk(term) => UnitAnswer::Junk(term),
            SlotContent::Trimmed => UnitAnswer::Trimmed,
            SlotContent::Damaged => UnitAnswer::Damaged,
            SlotContent::Data => match view.read(position) {
                Ok((head, payload)) => {
                    let mut crc = crc32fast::Hasher::new();
                    payload.chunks().iter().for_each(|chunk| crc.update(chunk));
                    let record = ComparedRecord::of(&head, crc.finalize());
                    if !head.streams.is_empty() {
                        links.get_or_insert(head.streams);
                    }
                    UnitAnswer::Data(record)
                }
                Err(_) => UnitAnswer::Damaged,
            },
        }
    }

    /// Compares each directory's stream index with its entries.
    fn indexes(&self, all: Span, trails: &StreamTrails, findings: &mut VerificationResult) {
        if trails.is_partial() {
            return;
        }
        for (number, view) in self.units.iter().enumerate() {
            // Only its ranges were read: a unit may hold copies, or what its chain decided
            // otherwise.
            let is_listed = |at: &Position| {
                let layout = self.layout.as_ref();
                layout.is_none_or(|layout| layout.chain_of(*at).0.units.contains(&view.identity))
            };
            for stream in streams_of(view, trails) {
                let (mut sum, mut from, mut first) =
                    (PositionSum::default(), Some(all.start), None);
                while let Some(start) = from {
                    let span = Span::new(start, all.end);
                    let (mut positions, next) = view.stream_positions(stream, span, STREAMS_PAGE);
                    positions.retain(is_listed);
                    first = first.or(positions.first().copied());
                    positions.into_iter().for_each(|at| sum.add(at));
                    from = next;
                }
                if sum != trails.sum(stream, number as u16) {
                    let text = format!(
                        "the stream index of {} differs from its records of stream {stream}",
                        view.name
                    );
                    let at = first.unwrap_or(all.start);
                    findings.violate("index", at, view.name.clone(), text);
                }
            }
        }
    }
}

fn streams_of(view: &StoreView, trails: &StreamTrails) -> BTreeSet<StreamId> {
    let indexed = view
        .all_stream_tails()
        .into_iter()
        .map(|(stream, _)| stream);
    trails.streams().chain(indexed).collect()
}

/// A unit of a chain, with its index among the given directories, if it is one of them.
struct ChainMember {
    name: String,
    number: Option<usize>,
}
