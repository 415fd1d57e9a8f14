//! Verification of the directories of a stopped cluster, by the rules for a running one.

use std::collections::{BTreeMap, BTreeSet};

use milonga_client::verify::{
    ChainAnswer, ComparedRecord, PositionSum, StreamTrails, UnitAnswer, VerificationResult, judge,
};
use milonga_logunit::storage::SlotContent;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{Chain, Identity, Layout, Position, Span, StreamId, StreamLink};

use super::StoppedCluster;

/// Streams per page of a directory's index.
const STREAMS_PAGE: usize = 4_096;

impl StoppedCluster {
    /// Reads every record, and compares the replicas of each chain and their stream indexes.
    /// Missing records are found only if [`StoppedCluster::layout`] is known.
    pub fn verify(mut self) -> VerificationResult {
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
        let stream_trims = self.units.iter().flat_map(StoreView::all_stream_trims);
        let mut trails = StreamTrails::new(stream_trims.collect(), BTreeSet::new());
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
            let members = self
                .units
                .iter()
                .enumerate()
                .map(|(number, unit)| ChainMember {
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
        layout
            .slices(all)
            .map(|(chain, _, span)| {
                let members = layout.units_of(chain).map(|unit| ChainMember {
                    name: unit.name.to_string(),
                    number: numbers.get(&unit.identity).copied(),
                });
                (members.collect(), Some(chain), span)
            })
            .collect()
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
        let mut rest = span;
        while !rest.is_empty() {
            let position = rest.start;
            rest.start = position.next();
            let mut links: Option<Vec<StreamLink>> = None;
            let answers: Vec<UnitAnswer> = members
                .iter()
                .map(|member| self.read_position(member.number, position, &mut links))
                .collect();
            if answers.iter().all(|it| *it == UnitAnswer::Collected) {
                let units = members.iter().filter_map(|member| member.number);
                let run = units.fold(Span::new(position, rest.end), |run, it| {
                    self.units[it].run(run).1
                });
                findings.checked += run.len();
                rest.start = run.end;
                continue;
            }
            let streams = links.as_deref().unwrap_or_default();
            let verdict = judge(&answers, chain).under(trails.trims(), position, streams);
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
            SlotContent::Collected => UnitAnswer::Collected,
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
                let mut sum = PositionSum::default();
                let kept_from = all.start.max(trails.trims().point_of(stream));
                let mut from = Some(kept_from.min(all.end));
                let mut first = None;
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
