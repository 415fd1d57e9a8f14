//! Finds the outcomes of records, by replaying the objects that they write.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use milonga_client::Entry;
use milonga_objects::inspect::RecordContent;
use milonga_wire::{Position, Span, StreamId};

use crate::api::error::{Answer, ExploreError};
use crate::api::timeline::Outcome;
use crate::copies::REPLAYS_MAX;
use crate::decode::event::EventDecoder;
use crate::decode::outcomes::{ObjectOutcome, ObjectOutcomes, record_outcome};
use crate::inquiry::Inquiry;
use crate::names::{NamedObject, ObjectScope};

const TOO_SLOW: &str = "its object is still being replayed; try again";
const TOO_MANY: &str = "this page has too many changes; open the position by itself";
const TRIMMED: &str = "the state before it is trimmed";
const UNKNOWN_TYPE: &str = "this program does not know the type of its object, or that was removed";
const UNREADABLE: &str = "its object cannot be replayed";

/// An entry for a page, with its content if it is a record of objects.
pub(super) type ScannedEntry = (Entry, Option<RecordContent>);

/// The writes of a record to one object.
struct WantedWrites {
    count: usize,
    once: Option<Bytes>,
}

type WantedPositions = BTreeMap<Position, WantedWrites>;

impl Inquiry {
    /// Gives the decoder all outcomes that can be found in `time`.
    pub(super) async fn find_outcomes(
        &self,
        decoder: &mut EventDecoder<'_>,
        entries: &mut [ScannedEntry],
        time: Duration,
    ) -> Answer<()> {
        if !self.viewer.sees_all() {
            self.find_readable(decoder, entries).await?;
        }

        let wanted = list_wanted(decoder, entries);
        let outcomes = &mut decoder.outcomes;
        let mut replays = vec![];
        for (stream, positions) in &wanted {
            outcomes.extend(positions.keys().map(|it| ((*it, *stream), Err(TOO_SLOW))));
            replays.extend(
                self.names
                    .fed_by(*stream)
                    .map(|it| self.observe(it, positions)),
            );
        }

        let search = Box::pin(async {
            let mut replays = stream::iter(replays).buffer_unordered(REPLAYS_MAX);
            while let Some(found) = replays.next().await {
                outcomes.extend(found);
            }

            for (entry, content) in &mut *entries {
                // A published decision has the reason for an abort, and outlasts the state.
                if let Some(content) = content.as_mut().filter(|it| it.outcome.is_none())
                    && record_outcome(entry.position, content, outcomes).0 != Outcome::Applied
                {
                    let published = content.find_outcome(self.log(), entry).await;
                    content.outcome = published.unwrap_or_default();
                }
            }
            self.find_committed(entries, &decoder.readable_partitions, outcomes)
                .await;
        });

        // The others stay unknown.
        let _ = self.log().host().clock.within(time, search).await;
        Ok(())
    }

    /// Tells the decoder which records and values a viewer with limits can still read.
    async fn find_readable(
        &self,
        decoder: &mut EventDecoder<'_>,
        entries: &[ScannedEntry],
    ) -> Answer<()> {
        let writes = entries
            .iter()
            .flat_map(|(_, it)| it)
            .flat_map(|it| &it.writes);
        let streams: std::collections::BTreeSet<_> = writes.map(|it| it.stream).collect();
        for stream in streams {
            let object = self.names.fed_by(stream);
            let Some(object) = object.filter(|object| self.viewer.within(object).is_some()) else {
                continue;
            };
            if object.scope == ObjectScope::Keyspace {
                // A keyspace that cannot be read shows no values.
                if let Ok(oldest) = self.readable_from(object).await {
                    decoder.readable_from.insert(stream, oldest.cast_unsigned());
                }
            } else if self.sees_source_of(object).await? {
                decoder.readable_partitions.insert(stream);
            }
        }
        Ok(())
    }

    async fn observe(&self, object: &NamedObject, wanted: &WantedPositions) -> ObjectOutcomes {
        let stream = object.entry.stream;
        let mut outcomes: ObjectOutcomes = wanted
            .keys()
            .map(|it| ((*it, stream), Err(TOO_MANY)))
            .collect();

        let mut from = Position::FIRST;
        while let Err(error) = self.replay_from(from, object, wanted, &mut outcomes).await {
            let (reason, below) = match error {
                ExploreError::Trimmed { oldest } if oldest >= from.0 => (TRIMMED, oldest + 1),
                ExploreError::Trimmed { .. } => (TRIMMED, u64::MAX),
                ExploreError::NotFound(_) => (UNKNOWN_TYPE, u64::MAX),
                _ => (UNREADABLE, u64::MAX),
            };
            outcomes.extend(
                wanted
                    .range(from..Position(below))
                    .map(|(it, _)| ((*it, stream), Err(reason))),
            );
            from = Position(below);
        }

        if object.entry.kind == crate::names::PARTITION {
            // Without the index, only the states of transactions are unknown.
            let _ = self.consult_index(object, wanted, &mut outcomes).await;
        }
        outcomes
    }

    async fn replay_from(
        &self,
        from: Position,
        object: &NamedObject,
        wanted: &WantedPositions,
        outcomes: &mut ObjectOutcomes,
    ) -> Answer<()> {
        let Some(((first, _), last)) = wanted.range(from..).next().zip(wanted.keys().next_back())
        else {
            return Ok(());
        };

        let copy = self
            .open_span(object, Span::new(*first, last.next()), false)
            .await?;
        let stream = object.entry.stream;
        for (position, writes) in wanted.range(copy.observed_from()..) {
            let is_repeated = writes
                .once
                .as_ref()
                .is_some_and(|key| copy.is_repeated(*position, key));
            outcomes.insert(
                (*position, stream),
                Ok(ObjectOutcome {
                    is_repeated,
                    ..ObjectOutcome::default()
                }),
            );
        }

        copy.visit_observations(|position, seen| {
            if let Some(Ok(outcome)) = outcomes.get_mut(&(position, stream)) {
                outcome.observations.push(seen.clone());
            }
        });
        Ok(())
    }

    /// A partition's present index tells how transactions have ended. It also has the offsets of
    /// batches that are older than its snapshots.
    async fn consult_index(
        &self,
        object: &NamedObject,
        wanted: &WantedPositions,
        outcomes: &mut ObjectOutcomes,
    ) -> Answer<()> {
        use milonga_objects::inspect::Observation;
        use milonga_store::topics::browse::{BatchRef, PartitionReader};

        let copy = self.open_present(object).await?;
        let positions = wanted.keys().copied().collect();
        let mut all = PartitionReader::new(&copy).batches_at(&positions).await?;
        all.sort_by_key(BatchRef::place);

        for batches in all.chunk_by(|one, other| one.place().0 == other.place().0) {
            let position = batches[0].place().0;
            match outcomes.get_mut(&(position, object.entry.stream)) {
                Some(Ok(outcome)) => outcome.batches = batches.to_vec(),
                Some(unknown) if batches.len() == wanted[&position].count => {
                    let stored = |it: &BatchRef| Observation {
                        number: Some(it.offsets().start),
                        ..Observation::default()
                    };
                    *unknown = Ok(ObjectOutcome {
                        observations: batches.iter().map(stored).collect(),

                        batches: batches.to_vec(),
                        ..ObjectOutcome::default()
                    });
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }
}

/// The objects that have the changes which the decoder will show.
fn list_wanted(
    decoder: &EventDecoder<'_>,
    entries: &[ScannedEntry],
) -> BTreeMap<StreamId, WantedPositions> {
    let mut wanted: BTreeMap<_, WantedPositions> = BTreeMap::new();
    for (entry, content) in entries {
        let Some(content) = content else { continue };
        let shown = content
            .writes
            .iter()
            .filter(|it| decoder.may_show(it, true));
        for write in shown.take(decoder.skip.saturating_add(decoder.limit)) {
            let writes = WantedWrites {
                count: 0,
                once: content.once.clone(),
            };
            wanted
                .entry(write.stream)
                .or_default()
                .insert(entry.position, writes);
        }

        for write in &content.writes {
            if let Some(writes) = wanted
                .get_mut(&write.stream)
                .and_then(|it| it.get_mut(&entry.position))
            {
                writes.count += 1;
            }
        }
    }
    wanted
}
