//! The clocks by which a front end finds the leases that were not renewed. Pure.
//!
//! Each front end has its own. They only propose the end of a lease, which takes a record (ETCD-4).

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_store::keys::keyspace::{Keyspace, Lease};
use milonga_wire::Position;

/// Time between two checks of the leases that does not count for any of them.
const STANDSTILL: Duration = Duration::from_secs(10);

/// The last renewal of each lease, and when this front end first saw it.
#[derive(Debug, Default)]
pub(crate) struct LeaseClocks {
    renewals: BTreeMap<i64, (Position, Moment)>,
    checked: Option<Moment>,
    /// When renewals could last be written.
    writable: Option<Moment>,
}

impl LeaseClocks {
    /// Returns the leases that were not renewed for their whole lifetime, with their last renewals.
    pub(crate) fn due(&mut self, keyspace: &Keyspace, now: Moment) -> Vec<(i64, Position)> {
        // A front end that stood still cannot know whether they could be renewed meanwhile.
        if let Some(checked) = self.checked.replace(now)
            && now.since(checked) > STANDSTILL
        {
            self.suspend(checked, now);
        }
        if !keyspace.is_ready() {
            // Clients cannot renew any lease.
            self.renewals.clear();
            return vec![];
        }
        // Both are sorted by id. All requests wait for this pass, so it looks up only new leases.
        let mut leases = keyspace.leases().peekable();
        let mut new = vec![];
        let mut due = vec![];
        self.renewals.retain(|id, (renewed, since)| {
            new.extend(std::iter::from_fn(|| leases.next_if(|(it, _)| it < id)));
            let Some((_, lease)) = leases.next_if(|(it, _)| it == id) else {
                return false;
            };
            if *renewed != lease.renewed {
                (*renewed, *since) = (lease.renewed, now);
            } else if now.since(*since) >= seconds(lease.ttl) {
                due.push((*id, *renewed));
            }
            true
        });
        for (id, lease) in new.into_iter().chain(leases) {
            self.renewals.insert(id, (lease.renewed, now));
        }
        due
    }

    /// Notes whether a renewal could be written now. If not, the time since the last one that could
    /// counts for no lease.
    pub(crate) fn note_write(&mut self, is_written: bool, now: Moment) {
        if let Some(writable) = self.writable.replace(now)
            && !is_written
        {
            self.suspend(writable, now);
        }
    }

    /// Adds the time since `from` to the lifetimes of all leases.
    fn suspend(&mut self, from: Moment, now: Moment) {
        for (_, since) in self.renewals.values_mut() {
            *since = since.plus(now.since(from.max(*since)));
        }
    }

    pub(crate) fn remaining(&self, id: i64, lease: &Lease, now: Moment) -> i64 {
        let seen = self
            .renewals
            .get(&id)
            .filter(|(renewed, _)| *renewed >= lease.renewed);
        let since = seen.map_or(now, |(_, since)| *since);
        let left = seconds(lease.ttl).saturating_sub(now.since(since));
        i64::try_from(left.as_secs()).unwrap_or(i64::MAX)
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;
    use milonga_store::keys::keyspace::KeyspaceUpdate;

    use super::*;

    /// A long lease ends although some writes fail: only the time without one does not count.
    #[tokio::test(start_paused = true)]
    async fn a_failed_write_adds_only_the_time_since_the_last_one() {
        let clock = Clock::simulated(0, 0);
        let began = clock.now();
        let after = |seconds| began.plus(Duration::from_secs(seconds));
        let mut clocks = LeaseClocks::default();
        clocks.renewals.insert(7, (Position(1), began));
        clocks.renewals.insert(8, (Position(2), after(95)));
        clocks.note_write(true, after(90));
        clocks.note_write(false, after(100));
        clocks.note_write(false, after(101));
        clocks.note_write(true, after(110));
        let counted = |id: i64| after(110).since(clocks.renewals[&id].1);
        assert_eq!(counted(7), Duration::from_secs(99));
        assert_eq!(counted(8), Duration::from_secs(9));
    }

    #[tokio::test(start_paused = true)]
    async fn leases_are_timed_wherever_their_ids_lie_among_the_known_ones() {
        use milonga_objects::Object;
        let mut keyspace = Keyspace::default();
        let mut clocks = LeaseClocks::default();
        let began = Clock::real().now();
        let mut due_after = |second, updates: Vec<KeyspaceUpdate>| {
            for update in updates {
                keyspace.apply(Position(second), update).result.unwrap();
            }
            let due = clocks.due(&keyspace, began.plus(Duration::from_secs(second)));
            due.iter().map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let grant = |ids: &[i64]| {
            ids.iter()
                .map(|&lease| KeyspaceUpdate::Grant { lease, ttl: 3 })
                .collect()
        };
        let changes = vec![
            KeyspaceUpdate::Revoke { lease: 2 },
            KeyspaceUpdate::Renew { lease: 4 },
        ];

        assert!(due_after(0, grant(&[2, 4, 6])).is_empty());
        assert!(due_after(1, grant(&[-1, 1, 5, 7])).is_empty());
        assert_eq!(due_after(3, changes), [6]);
        assert_eq!(due_after(4, vec![]), [-1, 1, 5, 6, 7]);
        assert_eq!(due_after(6, vec![]), [-1, 1, 4, 5, 6, 7]);
    }
}
