//! Finds positions by time, and the time that most servers agree on. Deletion of old records must
//! not depend on the clock of a single machine.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Position, ServerKind, Span};

use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};

/// Positions that a probe reads first. Each further read doubles the number.
const PROBE_MIN: u64 = 4;
/// Deleted positions in a row after which a probe asks where they end.
const SKIP_AFTER: u64 = 1_024;

/// Maximum difference between the clocks of one cluster.
pub const CLOCKS_APART_MAX: Duration = Duration::from_secs(60);

/// The time of more than half of `clocks`, in milliseconds since 1970, with a tolerance of
/// [`CLOCKS_APART_MAX`]. `None` without such a majority.
fn majority_time(mut clocks: Vec<u64>) -> Option<u64> {
    clocks.sort_unstable();
    let middle = *clocks.get(clocks.len().checked_sub(1)? / 2)?;
    let apart_ms = CLOCKS_APART_MAX.as_millis() as u64;
    let near = clocks
        .iter()
        .filter(|clock| clock.abs_diff(middle) <= apart_ms);
    (2 * near.count() > clocks.len()).then_some(middle)
}

/// The time of more than half of the machines, in milliseconds since 1970, with a tolerance of
/// [`CLOCKS_APART_MAX`]. `None` without such a majority.
///
/// Each clock comes with the name of its machine, because all servers on a machine share one clock.
pub fn agreed_by_machines(all: impl IntoIterator<Item = (String, Option<u64>)>) -> Option<u64> {
    let mut machines: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (machine, clock) in all {
        machines.entry(machine).or_default().extend(clock);
    }
    let asked = machines.len();
    let clocks: Vec<u64> = machines.into_values().filter_map(majority_time).collect();
    (2 * clocks.len() > asked).then(|| majority_time(clocks))?
}

impl Log {
    /// The position of the first record with this time or a later one, in milliseconds since 1970,
    /// or the end of the log. Records below the log's trim point do not count. A record that was
    /// collected, or that no unit can read, counts if it may have such a time, so all records
    /// between the trim point and the result are older.
    ///
    /// This is a binary search that reads a few records in each step.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn position_at(&self, time_ms: u64) -> BoxFuture<'_, Result<Position, Unavailable>> {
        Box::pin(async move {
            let end = self.end().await?.position;
            let all = Span::new(self.trimmed().await?.min(end), end);

            // The units come first, so that a search for a recent time does not need the archive.
            let found = search_time(&self.with_archive_reads(false), all, time_ms).await?;
            if self.tier().is_none() {
                return Ok(found);
            }
            search_time(self, Span::new(found, end), time_ms).await
        })
    }
}

/// The first position in `span` whose record may have this time or a later one, or `span.end`.
async fn search_time(log: &Log, span: Span, time_ms: u64) -> Result<Position, Unavailable> {
    let Span {
        start: mut from,
        end: mut to,
    } = span;
    let mut found = span.end;
    while from < to {
        let middle = from.plus(to.since(from) / 2);
        let mut unreadable = None;
        match find_first_time(log, Span::new(middle, to), &mut unreadable).await? {
            Some((position, time)) if time < time_ms => from = position.next(),
            Some((position, _)) => (to, found) = (middle, unreadable.unwrap_or(position)),
            None => (to, found) = (middle, unreadable.unwrap_or(found)),
        }
    }
    Ok(found)
}

/// Finds the first time in `span`, and the first `unreadable` record before it.
async fn find_first_time(
    log: &Log,
    mut span: Span,
    unreadable: &mut Option<Position>,
) -> Result<Option<(Position, u64)>, Unavailable> {
    let mut count = PROBE_MIN;
    while !span.is_empty() {
        let some = Span::new(span.start, span.start.plus(count).min(span.end));
        let entries = log.read_some(some).await?;
        let Some(last) = entries.last() else { break };
        span.start = last.position.next();
        for entry in &entries {
            if let Some(time) = entry.time_ms() {
                return Ok(Some((entry.position, time)));
            }
            if matches!(entry.kind, EntryKind::Unknown | EntryKind::Collected) {
                unreadable.get_or_insert(entry.position);
            }
        }

        count = count.saturating_mul(2);
        if count > SKIP_AFTER && entries.iter().all(Entry::is_trimmed) {
            span.start = log.skip_trimmed(span).await?;
        }
    }
    Ok(None)
}

/// The time that most of the cluster's servers agree on, in milliseconds since 1970. `None` if
/// too few answer or agree. The clock of this process does not count.
pub fn agreed_time(log: &Log) -> BoxFuture<'_, Option<u64>> {
    Box::pin(async move {
        let newest = log.newest_layout().await.ok()?;
        let layout = &newest.layout;
        let deciding = layout
            .layout_servers
            .iter()
            .map(|one| (one, ServerKind::Layout));
        let units = layout.units.iter().map(|one| (one, ServerKind::LogUnit));
        let servers = deciding
            .chain(units)
            .chain([(&layout.sequencer, ServerKind::Sequencer)]);

        let clocks = join_all(servers.map(|(server, kind)| async move {
            let description = log.calls.describe(server, kind).await.ok();
            let clock = description.map(|description| description.clock_ms);
            (server.address.host().to_owned(), clock)
        }));
        agreed_by_machines(clocks.await)
    })
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::{Cluster, Fault, Slot};

    /// Each record has a time of its own. Some positions hold no record.
    #[tokio::test(start_paused = true)]
    async fn a_time_is_found_among_holes() {
        let cluster = Cluster::new(2, 1, 3);
        let log = cluster.client(Role::Control);
        assert_eq!(log.position_at(0).await.unwrap(), Position(0));
        for _ in 0..200 {
            log.append("old").await.unwrap();
        }
        cluster.next_term().await;
        for _ in 0..20 {
            log.append("new").await.unwrap();
            cluster.burn(30, &[]);
        }
        let end = log.end().await.unwrap().position.0;
        assert_eq!(end, 820);
        let time_of = |position: u64| {
            let holds = |unit: &&str| matches!(cluster.slot(unit, position), Some(Slot::Data(..)));
            cluster.time_ms(["u-00", "u-10"].into_iter().find(holds).unwrap(), position)
        };
        for (time, position) in [
            (0, 0),
            (time_of(200), 200),
            (time_of(200) + 1, 231),
            (time_of(231), 231),
            (time_of(727) - 1, 727),
            (time_of(789), 789),
            (time_of(789) + 1, end),
        ] {
            let found = log.position_at(time).await.unwrap();
            assert_eq!(found, Position(position), "{time}");
        }
        log.trim(Position(500)).await.unwrap();
        assert_eq!(log.position_at(0).await.unwrap(), Position(510));
    }

    /// Found by review: `log read --since` began above such records, and succeeded.
    #[tokio::test(start_paused = true)]
    async fn a_search_by_time_skips_no_unreadable_record() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        for _ in 0..20 {
            log.append("x").await.unwrap();
        }
        let times: Vec<u64> = (0..20).map(|at| cluster.time_ms("u-00", at)).collect();
        for position in [9, 10, 19] {
            cluster.damage("u-00", position);
        }
        for (record, position) in [(8, 8), (9, 9), (11, 9), (12, 12), (19, 19)] {
            let found = log.position_at(times[record]).await.unwrap();
            assert_eq!(found.0, position, "{record}");
        }

        cluster.rule(|server, _| (server == "u-00").then_some(Fault::Down));
        assert!(log.trimmed().await.unwrap_err().is_retryable());
    }

    /// Found by review: three of five servers ran on the machine with the wrong clock.
    #[test]
    fn a_machine_has_one_clock_however_many_servers_it_runs() {
        const DAY: u64 = 86_400_000;
        let agreed = |clocks: &[(&str, Option<u64>)]| {
            let all = clocks.iter().map(|(on, clock)| ((*on).to_owned(), *clock));
            agreed_by_machines(all)
        };
        let off = [("a", Some(DAY)), ("a", Some(DAY)), ("a", Some(DAY))];
        assert_eq!(
            agreed(&[&off[..], &[("b", Some(5)), ("c", None)]].concat()),
            None
        );
        assert_eq!(
            agreed(&[&off[..], &[("b", Some(5)), ("c", Some(6))]].concat()),
            Some(6)
        );
        assert_eq!(agreed(&off), Some(DAY), "it is the only machine");
        assert_eq!(agreed(&[("a", Some(1)), ("b", None), ("c", None)]), None);
    }

    #[test]
    fn one_clock_that_is_off_does_not_count() {
        const DAY: u64 = 86_400_000;
        for (clocks, time) in [
            (vec![], None),
            (vec![7], Some(7)),
            (vec![DAY, 2 * DAY], None),
            (vec![DAY, 2 * DAY, DAY + 5], Some(DAY + 5)),
            (vec![DAY, 0, DAY + 5, DAY + 9], Some(DAY)),
            (vec![0, DAY, 2 * DAY], None),
        ] {
            assert_eq!(majority_time(clocks.clone()), time, "{clocks:?}");
        }
    }
}
