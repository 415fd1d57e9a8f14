//! The locks of members on the records of a share partition, as its leader knows them. Pure.
//!
//! A lock belongs to one delivery, and is dropped once the log has its outcome. So an
//! acknowledgement and an expiry need not know of each other: the log takes the first (KAFKA-50).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::Moment;
use milonga_store::topics::config::group_settings::ShareSettings;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::share::partition::{
    Delivery, DeliveryOutcome, EndedDelivery, SharePartition, clipped, length,
};
use milonga_store::topics::partitions::page::{AbortedTransaction, BatchEntry};
use milonga_store::topics::records::batch::BatchHeader;
use rangemap::RangeMap;

use super::acknowledgements::{Acknowledgement, Acknowledgements};

#[derive(Clone, Debug, Eq, PartialEq)]
struct RecordLock {
    member: Arc<str>,
    /// The delivery count of the locked records.
    count: i16,
    until: Moment,
}

/// The room that is left in the response to a fetch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchRoom {
    pub(crate) records: u64,
    pub(crate) bytes: usize,
    /// False if the rest of a batch is taken even beyond `records`.
    pub(crate) is_exact: bool,
    /// True until the first batch, which may exceed `bytes`.
    pub(crate) is_unused: bool,
}

impl FetchRoom {
    pub(crate) fn is_full(&self) -> bool {
        self.records == 0 || self.bytes == 0 && !self.is_unused
    }
}

/// Consecutive batches of a partition that were read for a fetch.
pub(crate) struct OfferedBatches {
    /// No record lies between this offset and the first batch.
    pub(crate) from: u64,
    pub(crate) batches: Vec<(BatchEntry, Bytes)>,
    pub(crate) aborted: Vec<AbortedTransaction>,
}

/// The records that one fetch has locked in a partition.
#[derive(Debug, Default)]
pub(crate) struct Acquisition {
    /// The count of each delivery, by offset.
    pub(crate) counts: RangeMap<u64, i16>,
    /// The batches with these records, each with its first offset.
    pub(crate) batches: Vec<(u64, Bytes)>,
    /// Offsets that were met on the way, and have no record for consumers.
    pub(crate) skipped: Vec<Range<u64>>,
}

#[derive(Debug, Default)]
pub(crate) struct RecordLocks(RangeMap<u64, RecordLock>);

impl RecordLocks {
    /// Drops the locks whose deliveries have ended, and returns the others for decisions.
    pub(crate) fn on<'a>(
        &'a mut self,
        progress: &'a SharePartition,
        settings: &'a ShareSettings,
        now: Moment,
    ) -> CurrentLocks<'a> {
        for (offsets, lock) in std::mem::take(&mut self.0) {
            for open in progress
                .pending_in(offsets)
                .filter(|it| it.count == lock.count)
            {
                self.0.insert(open.offsets, lock.clone());
            }
        }
        CurrentLocks {
            locks: &mut self.0,
            progress,
            settings,
            now,
        }
    }

    pub(crate) fn has_expired(&self, now: Moment) -> bool {
        self.0.iter().any(|(_, lock)| lock.until <= now)
    }

    /// Lets the locks of a member expire now.
    pub(crate) fn expire(&mut self, member: &str, now: Moment) {
        for (offsets, mut lock) in std::mem::take(&mut self.0) {
            if *lock.member == *member {
                lock.until = lock.until.min(now);
            }
            self.0.insert(offsets, lock);
        }
    }
}

/// The locks on deliveries that have no outcome, with all that decisions about them depend on.
pub(crate) struct CurrentLocks<'a> {
    locks: &'a mut RangeMap<u64, RecordLock>,
    progress: &'a SharePartition,
    settings: &'a ShareSettings,
    now: Moment,
}

impl CurrentLocks<'_> {
    /// The number of records that may still be locked.
    fn spare(&self) -> u64 {
        let held = self.locks.iter().map(|(offsets, _)| length(offsets)).sum();
        (self.settings.locks_max as u64).saturating_sub(held)
    }

    /// The next deliveries of the `offsets` that are neither done nor locked.
    pub(crate) fn available(&self, offsets: Range<u64>) -> Vec<Delivery> {
        let mut all = vec![];
        for Delivery { offsets, count } in self.progress.pending_in(offsets) {
            all.extend(
                self.locks
                    .gaps(&offsets)
                    .map(|offsets| Delivery { offsets, count }),
            );
        }
        all
    }

    /// The first of the `offsets` whose batches are worth reading for a fetch.
    pub(crate) fn next_wanted(&self, offsets: Range<u64>, room: &FetchRoom) -> Option<Range<u64>> {
        let Delivery { offsets, count } = self.available(offsets).into_iter().next()?;
        let mut records = length(&offsets).min(room.records).min(self.spare());
        if self.suspects_max(count, 1).is_some() {
            records = records.min(room.is_unused.into());
        }
        (records > 0 && !room.is_full()).then_some(offsets.start..offsets.start + records)
    }

    /// Locks available records of the batches, and adds them to `taken`. Returns the offset behind
    /// the batches, or `None` if the fetch takes nothing more from this partition.
    pub(crate) fn acquire(
        &mut self,
        member: &Arc<str>,
        offered: OfferedBatches,
        room: &mut FetchRoom,
        taken: &mut Acquisition,
    ) -> Option<u64> {
        let mut from = offered.from;
        for (entry, batch) in offered.batches {
            let is_hidden = BatchHeader::parse(&batch).is_some_and(|it| it.is_control())
                || self.settings.is_read_committed
                    && offered
                        .aborted
                        .iter()
                        .any(|it| it.has(entry.offset, &batch));
            let first = if is_hidden {
                entry.end()
            } else {
                entry.offset.max(from)
            };
            let hidden = self.available(from..first).into_iter();
            taken.skipped.extend(hidden.map(|it| it.offsets));

            from = entry.end();
            for delivery in self.available(first..from) {
                self.lock(member, delivery, (entry, &batch), room, taken)?;
            }
        }
        Some(from)
    }

    /// Locks as much of a delivery as the limits allow. `None` ends the fetch in this partition.
    fn lock(
        &mut self,
        member: &Arc<str>,
        Delivery { offsets, count }: Delivery,
        (entry, batch): (BatchEntry, &Bytes),
        room: &mut FetchRoom,
        taken: &mut Acquisition,
    ) -> Option<()> {
        let is_included = taken.batches.last().is_some_and(|it| it.0 == entry.offset);
        let fits = is_included || room.is_unused || batch.len() <= room.bytes;
        let suspects_max = self.suspects_max(count, entry.records);
        let wanted = room.records.min(self.spare());
        if wanted == 0 || !fits || suspects_max.is_some() && !room.is_unused {
            return None;
        }

        // The rest of a batch may be a million records, each with a verdict of its own.
        let taken_max = if room.is_exact {
            wanted
        } else {
            self.settings.locks_max as u64
        };
        let records = length(&offsets)
            .min(taken_max)
            .min(suspects_max.unwrap_or(u64::MAX));
        let locked = offsets.start..offsets.start + records;

        self.hold(member, locked.clone(), count);
        taken.counts.insert(locked, count);
        if !is_included {
            taken.batches.push((entry.offset, batch.clone()));
            room.bytes = room.bytes.saturating_sub(batch.len());
        }
        room.is_unused = false;
        room.records = suspects_max.map_or(room.records.saturating_sub(records), |_| 0);
        (room.records > 0).then_some(())
    }

    /// The size of a delivery of records that have failed often. They come in a response of their
    /// own, in halves and at last singly, so that one bad record does not use up the deliveries of
    /// its neighbours.
    fn suspects_max(&self, count: i16, batch_records: u32) -> Option<u64> {
        let limit = self.settings.delivery_limit;
        let whole_deliveries = ((limit + 1) / 2).max(2);
        let halvings = u32::try_from(count - whole_deliveries)
            .ok()
            .filter(|it| *it > 0)?;
        let share = batch_records
            .checked_shr(halvings)
            .filter(|_| count < limit);
        Some(share.unwrap_or(1).max(1).into())
    }

    fn hold(&mut self, member: &Arc<str>, offsets: Range<u64>, count: i16) {
        let until = self.now.plus(self.settings.lock_duration);
        let member = member.clone();
        self.locks.insert(
            offsets,
            RecordLock {
                member,
                count,
                until,
            },
        );
    }

    /// Renews locks, and returns the outcomes for the log.
    ///
    /// # Errors
    /// [`KafkaError::InvalidRecordState`] unless the member holds all records. Nothing has changed.
    pub(crate) fn acknowledge(
        &mut self,
        member: &Arc<str>,
        verdicts: &Acknowledgements,
    ) -> Result<Vec<EndedDelivery>, KafkaError> {
        let mut held = vec![];
        for (asked, verdict) in verdicts.iter() {
            let is_allowed = *verdict != Acknowledgement::Renew || self.settings.may_renew;
            if !is_allowed || self.locks.gaps(asked).next().is_some() {
                return Err(KafkaError::InvalidRecordState);
            }
            for (offsets, lock) in clipped(self.locks, asked.clone()) {
                if lock.member != *member || lock.until <= self.now {
                    return Err(KafkaError::InvalidRecordState);
                }
                held.push((
                    Delivery {
                        offsets,
                        count: lock.count,
                    },
                    verdict,
                ));
            }
        }

        let mut ended = vec![];
        for (delivery, verdict) in held {
            match verdict {
                Acknowledgement::Accept => ended.push((delivery, DeliveryOutcome::Accepted)),
                Acknowledgement::Reject => ended.push((delivery, DeliveryOutcome::Rejected)),
                Acknowledgement::Release => ended.push(self.release(delivery)),
                Acknowledgement::Renew => self.hold(member, delivery.offsets, delivery.count),
            }
        }
        Ok(ended)
    }

    /// The outcomes of the deliveries whose locks have expired.
    pub(crate) fn expired(&self) -> Vec<EndedDelivery> {
        let expired = self.locks.iter().filter(|(_, lock)| lock.until <= self.now);
        expired
            .map(|(offsets, lock)| {
                self.release(Delivery {
                    offsets: offsets.clone(),
                    count: lock.count,
                })
            })
            .collect()
    }

    fn release(&self, delivery: Delivery) -> EndedDelivery {
        if delivery.count < self.settings.delivery_limit {
            (delivery, DeliveryOutcome::Released)
        } else {
            (delivery, DeliveryOutcome::Exhausted)
        }
    }
}
