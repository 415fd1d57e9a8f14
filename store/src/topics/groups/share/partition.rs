//! The progress of a share group in one partition. A replicated object. Pure.

use std::ops::Range;

use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::{Position, SpaceClass};
use rangemap::RangeMap;
use serde::{Deserialize, Serialize};

use crate::topics::error::KafkaError;

/// Consecutive records with the same delivery count.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Delivery {
    /// The offsets of the records.
    pub offsets: Range<u64>,
    /// 1 for the first delivery.
    pub count: i16,
}

/// The way in which a delivery ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum DeliveryOutcome {
    /// A consumer has processed the records.
    Accepted,
    /// The records are delivered again.
    Released,
    /// A consumer has refused the records, and they are not delivered again.
    Rejected,
    /// Released, but it was the last delivery that the group allows.
    Exhausted,
}

impl DeliveryOutcome {
    /// True if the records are given up without having been processed.
    pub fn is_dead(self) -> bool {
        matches!(self, Self::Rejected | Self::Exhausted)
    }
}

/// A delivery with its outcome.
pub type EndedDelivery = (Delivery, DeliveryOutcome);

/// Update of a share partition, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ShareUpdate {
    /// Sets the offset of the first record for the group, unless that is known.
    Start(u64),
    /// Ends all these deliveries, or none if one has ended before (KAFKA-50).
    End(Vec<EndedDelivery>),
    /// Marks offsets as done that have no record for consumers.
    Skip(Vec<Range<u64>>),
}

/// The first item of a snapshot.
#[derive(Serialize, Deserialize)]
enum ShareSnapshot {
    /// Followed by each range of `pending`.
    V1 { is_started: bool },
}

/// The records of one partition that a share group has not finished.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct SharePartition {
    is_started: bool,
    /// The offsets that are not done, each with the count of its present or next delivery. The last
    /// range has all future records. Lower offsets are delivered first, so the limit on locks also
    /// bounds the number of ranges.
    pending: RangeMap<u64, i16>,
}

impl SharePartition {
    /// The lowest offset that is not done; `None` before [`ShareUpdate::Start`].
    pub fn start(&self) -> Option<u64> {
        self.pending.iter().next().map(|(offsets, _)| offsets.start)
    }

    /// The present or next deliveries of the records among `offsets` that are not done.
    pub fn pending_in(&self, offsets: Range<u64>) -> impl Iterator<Item = Delivery> {
        clipped(&self.pending, offsets).map(|(offsets, &count)| Delivery { offsets, count })
    }

    /// The number of `offsets` that are not done.
    pub fn lag(&self, offsets: Range<u64>) -> u64 {
        self.pending_in(offsets).map(|it| length(&it.offsets)).sum()
    }

    /// Checks that none of these deliveries has ended (KAFKA-50).
    ///
    /// # Errors
    /// [`KafkaError::InvalidRecordState`] if one has ended, or is empty.
    pub fn check_open(&self, ended: &[EndedDelivery]) -> Result<(), KafkaError> {
        let is_open = |(it, _): &EndedDelivery| {
            self.pending_in(it.offsets.clone()).next().as_ref() == Some(it)
        };
        if ended.iter().all(is_open) {
            return Ok(());
        }
        Err(KafkaError::InvalidRecordState)
    }
}

impl Object for SharePartition {
    const KIND: &'static str = "kafka-share";
    type Update = ShareUpdate;
    type Outcome = Result<(), KafkaError>;

    fn apply(&mut self, _: Position, update: ShareUpdate) -> Result<(), KafkaError> {
        match update {
            ShareUpdate::Start(offset) => {
                if !std::mem::replace(&mut self.is_started, true) {
                    self.pending.insert(offset.min(u64::MAX - 1)..u64::MAX, 1);
                }
            }
            ShareUpdate::End(ended) => {
                self.check_open(&ended)?;
                for (Delivery { offsets, count }, outcome) in ended {
                    if outcome == DeliveryOutcome::Released {
                        self.pending.insert(offsets, count.saturating_add(1));
                    } else {
                        self.pending.remove(offsets);
                    }
                }
            }
            ShareUpdate::Skip(skipped) => {
                for offsets in skipped.into_iter().filter(|it| !it.is_empty()) {
                    self.pending.remove(offsets);
                }
            }
        }
        Ok(())
    }

    fn space(_: &ShareUpdate) -> SpaceClass {
        SpaceClass::Essential
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let is_started = self.is_started;
        to.write(&ShareSnapshot::V1 { is_started });
        self.pending.iter().for_each(|range| to.write(&range));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let ShareSnapshot::V1 { is_started } = from.read_required()?;
        let mut pending = RangeMap::new();
        while let Some((offsets, count)) = from.read()? {
            pending.insert(offsets, count);
        }
        Ok(Self {
            is_started,
            pending,
        })
    }
}

/// The parts of a map's ranges that lie within `bounds`. None is empty.
pub fn clipped<V: Clone + Eq>(
    map: &RangeMap<u64, V>,
    bounds: Range<u64>,
) -> impl Iterator<Item = (Range<u64>, &V)> {
    map.overlapping(bounds.clone())
        .map(move |(offsets, value)| (common(offsets, &bounds), value))
        .filter(|(offsets, _)| !offsets.is_empty())
}

/// The offsets that lie in both ranges.
fn common(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// The number of offsets in a range.
pub fn length(offsets: &Range<u64>) -> u64 {
    offsets.end.saturating_sub(offsets.start)
}
