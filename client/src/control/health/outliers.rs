//! Outlier detection: finds a site that works much worse than the others (6.6a). Pure;
//! `ejection.rs` sends the probes, and acts on the verdicts.
//!
//! Failure confirmation gives a server more than a second, so that a busy one is not taken for a
//! dead one. A server that merely holds up appends is found by comparison instead. Each round
//! probes all sites at once, so load, and a stall of the observer itself, delay all samples alike.
//!
//! - EJECT-1 A site is an outlier only beside a majority that is much better, at the same moment
//!   and over the last minutes. Distance, and a single stall of any length, count for nothing.
//!
//! Source: Envoy's outlier detection; Huang et al., "Gray Failure" (2017).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{ServerDescription, ServerName, Symptom};

use crate::log::latency::DELAY_MIN;

/// The ratio to the median site from which a site is much worse.
const FACTOR: u32 = 5;
/// The same for the time that a disk is busy, which cannot exceed the whole.
const BUSY_FACTOR: u32 = 3;

/// Delays that a streak needs for a verdict.
const STREAK_DELAYS_MIN: u32 = 4;
/// A streak lasts while its site is late for at least one part in this many of the time.
const STREAK_PARTS: u32 = 6;
/// Time without a delay that ends any streak.
const STREAK_GAP_MAX: Duration = Duration::from_secs(2);
/// Duration of a streak of stalls that leads to a verdict.
const STALLS_FOR: Duration = Duration::from_millis(800);
/// A streak of stalls that takes longer than this needs more delays: when jitter begins on all
/// sites, chance may give the first few stalls to one of them.
const SPARSE_STALLS_FROM: Duration = Duration::from_secs(2);
const SPARSE_STALLS_MIN: u32 = 10;
/// Prompt answers that must separate the stalls of a streak.
const RECOVERIES_MIN: u32 = STREAK_DELAYS_MIN - 1;
/// Rounds before any such verdict. In fewer, chance may hide the delays of the other sites.
const STALLS_ROUNDS_MIN: u32 = 16;
/// Duration of a streak of slow writes that leads to a verdict. Healthy disks have slow seconds.
const SLOW_DISK_FOR: Duration = Duration::from_secs(3);
/// The same for a full disk. Disks that fill up together get this long to notice it.
const FULL_DISK_FOR: Duration = Duration::from_millis(500);
/// Rounds in a row without an answer that lead to a verdict.
const SILENT_ROUNDS: u32 = 2;

/// Earlier delays that a site is compared by: their number, and their age.
const HISTORY_MAX: usize = 128;
const HISTORY_AGE_MAX: Duration = Duration::from_secs(600);

/// The result of probing one site.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) site: ServerName,
    /// The description of one of its servers; `None` if that did not come soon.
    pub(super) description: Option<ServerDescription>,
    /// Time for which the description was awaited.
    pub(super) described_in: Duration,
    /// The round trip time that the transport had measured before, if any.
    pub(super) known_round_trip: Option<Duration>,
    /// Time of a durable write, with its round trip; `None` without a unit, or if it failed.
    pub(super) written_in: Option<Duration>,
}

/// The times of a sample, without its round trip.
struct Timing {
    round_trip: Duration,
    answer: Duration,
    write: Option<Duration>,
}

/// The site of a round that another is compared with.
#[derive(Clone, Copy)]
enum Reference {
    Quickest,
    Median,
}

/// The time by which a sample was late, if that was far more than elsewhere.
#[derive(Clone, Copy, Debug)]
struct Delay {
    time: Duration,
    is_of_disk: bool,
}

/// A round in which a site was much later than the quickest one.
struct PastDelay {
    at: Moment,
    site: ServerName,
    time: Duration,
}

/// Delays of one site that follow each other closely.
struct Streak {
    began: Moment,
    last: Moment,
    count: u32,
    count_of_disk: u32,
    total: Duration,
    /// The times that a prompt answer has followed a delay. Stalls come and go; a link that has
    /// become longer makes every answer late.
    recoveries: u32,
    /// True if no prompt answer has followed the last delay.
    is_late: bool,
}

/// The observations of one site.
#[derive(Default)]
struct SiteRecord {
    /// Its quickest answer so far, which stands for its distance.
    round_trip: Option<Duration>,
    streak: Option<Streak>,
    silent_rounds: u32,
    full_since: Option<Moment>,
}

/// Compares sites, round by round.
#[derive(Default)]
pub(super) struct OutlierDetector {
    sites: BTreeMap<ServerName, SiteRecord>,
    /// The last delays, oldest first.
    history: VecDeque<PastDelay>,
    /// Rounds in which the present round trips were measured.
    rounds: u32,
}

/// The result of one round.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct RoundOutcome {
    /// True if a site stood out in this round, so that further rounds may lead to a verdict.
    pub(super) is_uneven: bool,
    /// Sites that stood out, and have not merely had their share of everyone's delays.
    pub(super) suspects: Vec<ServerName>,
    /// Those of them that have stood out for long enough.
    pub(super) outliers: Vec<(ServerName, Symptom)>,
}

impl OutlierDetector {
    /// Measures the round trips again. A link that has become longer is no illness.
    pub(super) fn forget_distances(&mut self) {
        self.rounds = 0;
        for record in self.sites.values_mut() {
            record.round_trip = None;
            record.streak.take_if(|streak| streak.recoveries == 0);
        }
    }

    /// Notes a round that has ended `now`.
    pub(super) fn note_round(&mut self, now: Moment, samples: &[Sample]) -> RoundOutcome {
        self.rounds += 1;
        self.sites
            .retain(|site, _| samples.iter().any(|it| it.site == *site));
        self.history.retain(|it| now.since(it.at) < HISTORY_AGE_MAX);
        self.history
            .drain(..self.history.len().saturating_sub(HISTORY_MAX));

        let timings: Vec<Timing> = samples
            .iter()
            .map(|it| self.subtract_round_trip(it))
            .collect();
        let mut uneven = vec![];
        for (sample, timing) in samples.iter().zip(&timings) {
            let record = self.sites.entry(sample.site.clone()).or_default();
            let is_silent = sample.description.is_none() && is_one_silent(samples);
            record.silent_rounds = if is_silent {
                record.silent_rounds + 1
            } else {
                0
            };
            record.full_since =
                is_full_alone(sample, samples).then(|| record.full_since.unwrap_or(now));

            // One long stall takes several rounds, and counts once.
            let is_new = record.silent_rounds <= 1;
            let delay = timing
                .find_delay(&timings, Reference::Median)
                .filter(|_| is_new);
            if let Some(delay) = delay {
                record.extend_streak(now, delay);
            }
            if let Some(streak) = &mut record.streak
                && sample.description.is_some()
                && timing.answer < DELAY_MIN
            {
                streak.recoveries += u32::from(std::mem::take(&mut streak.is_late));
            }
            // An observer that loses packets finds all others late, though seldom at once.
            if is_new && let Some(delay) = timing.find_delay(&timings, Reference::Quickest) {
                self.history.push_back(PastDelay {
                    at: now,
                    site: sample.site.clone(),
                    time: delay.time,
                });
            }
            if delay.is_some() || is_silent || record.full_since.is_some() {
                uneven.push(sample);
            }
        }

        let is_uneven = !uneven.is_empty();
        uneven.retain(|sample| self.is_suspect(sample, samples));
        let verdict =
            |sample: &&Sample| Some((sample.site.clone(), self.judge(now, sample, samples)?));
        RoundOutcome {
            is_uneven,
            suspects: uneven.iter().map(|sample| sample.site.clone()).collect(),
            outliers: uneven.iter().filter_map(verdict).collect(),
        }
    }

    fn subtract_round_trip(&mut self, sample: &Sample) -> Timing {
        let record = self.sites.entry(sample.site.clone()).or_default();
        let answered_in = sample.description.as_ref().map(|_| sample.described_in);
        let before = record.round_trip.or(sample.known_round_trip);
        record.round_trip = record.round_trip.into_iter().chain(answered_in).min();

        // The first answer may be the late one that a client has reported.
        let round_trip = before
            .into_iter()
            .chain(answered_in)
            .min()
            .unwrap_or_default();
        Timing {
            round_trip,
            answer: sample.described_in.saturating_sub(round_trip),
            write: sample.written_in.map(|it| it.saturating_sub(round_trip)),
        }
    }

    /// False for a site that is late, but not far more often than the others: jitter on all
    /// machines gives each of them a streak now and then.
    ///
    /// If its disk is late, delays that are far shorter than each of its last ones do not count. A
    /// round waits for the slowest site, so a very slow disk would need minutes to outnumber the
    /// short stalls of all. Stalls get no such help, since no busy time confirms their verdict.
    fn is_suspect(&self, sample: &Sample, samples: &[Sample]) -> bool {
        let record = &self.sites[&sample.site];
        let last_delays = self.past_delays(&sample.site).rev();
        let shortest = last_delays.take(STREAK_DELAYS_MIN as usize).min();
        let is_disk_late = record.streak.as_ref().is_some_and(Streak::is_of_disk);
        let counted_from = shortest.filter(|_| is_disk_late).unwrap_or_default() / FACTOR;

        let count_delays = |it: &Sample| {
            let delays = self.past_delays(&it.site);
            delays.filter(|time| *time >= counted_from).count()
        };
        let usual = median(samples.iter().map(count_delays)).unwrap_or_default();

        let is_often_late = count_delays(sample) >= usual * FACTOR as usize;
        is_often_late || record.silent_rounds >= SILENT_ROUNDS || record.full_since.is_some()
    }

    /// The times of the delays of `site` in the history, oldest first.
    fn past_delays(&self, site: &ServerName) -> impl DoubleEndedIterator<Item = Duration> {
        let own = self.history.iter().filter(move |it| it.site == *site);
        own.map(|it| it.time)
    }

    /// The symptom of a suspect, if it has lasted long enough.
    fn judge(&self, now: Moment, sample: &Sample, samples: &[Sample]) -> Option<Symptom> {
        let record = &self.sites[&sample.site];
        if record.silent_rounds > 0 {
            return (record.silent_rounds >= SILENT_ROUNDS).then_some(Symptom::Unreachable);
        }
        if let Some(since) = record.full_since {
            return (now.since(since) >= FULL_DISK_FOR).then_some(Symptom::FullDisk);
        }

        let streak = record.streak.as_ref()?;
        let symptom = streak.symptom()?;
        let is_certain = match symptom {
            Symptom::SlowDisk { .. } => is_far_busier(sample, samples),
            _ => self.rounds >= STALLS_ROUNDS_MIN && streak.recoveries >= RECOVERIES_MIN,
        };
        is_certain.then_some(symptom)
    }
}

impl Timing {
    /// The delay by which this site stands out from the `reference` among `all` of its round.
    fn find_delay(&self, all: &[Self], reference: Reference) -> Option<Delay> {
        let excess = |time_of: fn(&Self) -> Option<Duration>| {
            let times = all.iter().filter_map(time_of);
            let usual = match reference {
                Reference::Quickest => times.min()?,
                Reference::Median => median(times)?,
            };
            // Longer paths have more jitter.
            let limit = DELAY_MIN.max(self.round_trip).max(usual * FACTOR);
            time_of(self).filter(|time| *time >= limit)
        };

        let (answer, write) = (excess(|it| Some(it.answer)), excess(|it| it.write));
        answer.or(write).map(|_| Delay {
            time: answer.unwrap_or_default() + write.unwrap_or_default(),
            is_of_disk: answer.is_none(),
        })
    }
}

impl SiteRecord {
    fn extend_streak(&mut self, now: Moment, delay: Delay) {
        self.streak.take_if(|streak| {
            let gap = now.since(streak.last).saturating_sub(delay.time);
            gap > STREAK_GAP_MAX
                || (streak.total + delay.time) * STREAK_PARTS < now.since(streak.began)
        });

        let streak = self.streak.get_or_insert(Streak {
            began: now,
            last: now,
            count: 0,
            count_of_disk: 0,
            total: Duration::ZERO,
            recoveries: 0,
            is_late: false,
        });
        streak.is_late = true;
        streak.last = now;
        streak.count += 1;
        streak.count_of_disk += u32::from(delay.is_of_disk);
        streak.total += delay.time;
    }
}

impl Streak {
    /// True if mostly the writes were late. Now and then a stall begins during a write, too.
    fn is_of_disk(&self) -> bool {
        self.count_of_disk * 4 > self.count * 3
    }

    fn symptom(&self) -> Option<Symptom> {
        let in_ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let (lasts, mean) = (self.last.since(self.began), self.total / self.count);

        let (symptom, needed) = if self.is_of_disk() {
            (
                Symptom::SlowDisk {
                    write_ms: in_ms(mean),
                },
                SLOW_DISK_FOR,
            )
        } else if lasts > SPARSE_STALLS_FROM && self.count < SPARSE_STALLS_MIN {
            return None;
        } else {
            let stalls = Symptom::Stalls {
                delayed_ms: in_ms(self.total),
                within_ms: in_ms(self.total.max(lasts + mean)),
            };
            (stalls, STALLS_FOR)
        };
        (self.count >= STREAK_DELAYS_MIN && lasts >= needed).then_some(symptom)
    }
}

/// False for an observer that misses several sites, and so is more likely to blame than they are.
fn is_one_silent(samples: &[Sample]) -> bool {
    samples.iter().filter(|it| it.description.is_none()).count() == 1
}

/// The descriptions of the units that have taken the durable write.
pub(super) fn writable_units(samples: &[Sample]) -> impl Iterator<Item = &ServerDescription> {
    let written = samples.iter().filter(|it| it.written_in.is_some());
    written.filter_map(|it| it.description.as_ref())
}

/// Under overload the queue grows at the slowest disk alone, however small its handicap is. All get
/// the same records, so their busy times show the true ratio.
fn is_far_busier(sample: &Sample, samples: &[Sample]) -> bool {
    let busy = sample.description.as_ref().map(|it| it.busy_per_mille);
    let usual = median(writable_units(samples).map(|it| it.busy_per_mille));
    busy >= usual.map(|usual| usual * BUSY_FACTOR)
}

/// True if the disk of `sample` is full, and the others are at most half full. If they fill up
/// together, an ejection would cost a copy and gain little.
fn is_full_alone(sample: &Sample, samples: &[Sample]) -> bool {
    let Some(own) = sample
        .description
        .as_ref()
        .filter(|it| it.refused_space.is_some())
    else {
        return false;
    };

    let has_room = |other: &&ServerDescription| {
        other.refused_space.is_none() && other.free_bytes >= other.bytes + 2 * own.free_bytes
    };
    let descriptions = samples.iter().filter_map(|it| it.description.as_ref());
    let units = descriptions.filter(|it| it.kind == own.kind).count();
    writable_units(samples).filter(has_room).count() * 2 >= units
}

/// Of an even number, the lower one.
fn median<T: Copy + Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
mod tests;
