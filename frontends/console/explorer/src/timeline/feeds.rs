//! Shows the records of change feeds beside the changes that caused them. Pure.
//!
//! A feed copies a change a moment later, at a position of its own. If the cause is on another
//! page, the record stays at that position, and names its cause.

use std::collections::BTreeMap;

use milonga_objects::inspect::{RecordContent, RecordedWrite};
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::topics::browse::feeds_records;

use super::replay::ScannedEntry;
use crate::api::timeline::{Change, Event, Outcome};
use crate::decode::event::EventDecoder;
use crate::names::{ObjectNames, PARTITION};

/// Leaves out the partitions that a step of a feed gives no record, unless it gives none at all.
pub(super) fn omit_idle_partitions(names: &ObjectNames, content: &mut RecordContent) {
    let is_feed = content
        .writes
        .iter()
        .all(|it| fed_records(names, it).is_some());
    if is_feed && has_fed_records(names, content) {
        content
            .writes
            .retain(|it| fed_records(names, it) == Some(true));
    }
}

/// Moves the records of feeds to the events of their causes, and removes events that become empty.
pub(super) fn join_causes(
    events: &mut Vec<Event>,
    entries: &[ScannedEntry],
    decoder: &EventDecoder<'_>,
) {
    let revisions = positions_of_revisions(decoder);
    let is_feed = |content: &Option<RecordContent>| {
        content
            .as_ref()
            .is_some_and(|it| has_fed_records(decoder.names, it))
    };

    for (entry, _) in entries.iter().filter(|(_, content)| is_feed(content)) {
        let Some(own) = events.iter().position(|it| it.position == entry.position.0) else {
            continue;
        };

        for mut change in std::mem::take(&mut events[own].changes) {
            let cause = cause_of(&change).and_then(|(header, number)| {
                change.detail = Some(format!("change feed, for {header} {number}"));
                let position = if header == "revision" {
                    *revisions.get(&number)?
                } else {
                    number
                };
                events
                    .iter()
                    .position(|it| it.position == position && !it.has_more)
            });
            let moves = change.outcome == Outcome::Applied && !events[own].has_more;
            events[cause.filter(|_| moves).unwrap_or(own)]
                .changes
                .push(change);
        }
        if events[own].changes.is_empty() {
            events.remove(own);
        }
    }
}

fn has_fed_records(names: &ObjectNames, content: &RecordContent) -> bool {
    content
        .writes
        .iter()
        .any(|it| fed_records(names, it) == Some(true))
}

fn fed_records(names: &ObjectNames, write: &RecordedWrite) -> Option<bool> {
    names
        .fed_by(write.stream)
        .filter(|it| it.entry.kind == PARTITION)?;
    feeds_records(write.update.as_ref()?)
}

/// The first header of a feed's record: `revision` or `position`, and its number.
fn cause_of(change: &Change) -> Option<(String, u64)> {
    let header = change.record.as_ref()?.headers.first()?;
    Some((
        header.name.text.clone()?,
        header.value.as_ref()?.text.as_ref()?.parse().ok()?,
    ))
}

/// The revisions of the default keyspace that this page has replayed, each with its position.
fn positions_of_revisions(decoder: &EventDecoder<'_>) -> BTreeMap<u64, u64> {
    let mut positions = BTreeMap::new();
    for ((position, stream), outcome) in &decoder.outcomes {
        if decoder
            .names
            .fed_by(*stream)
            .is_some_and(|it| it.name == DEFAULT_KEYSPACE)
        {
            let observations = outcome.iter().flat_map(|it| &it.observations);
            positions.extend(observations.filter_map(|it| Some((it.number?, position.0))));
        }
    }
    positions
}
