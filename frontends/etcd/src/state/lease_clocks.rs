//! The clocks by which a front end finds the leases that were not renewed. Pure.
//!
//! Each front end has its own. They only propose the end of a lease, which takes a record (ETCD-4).

use std::time::Duration;

use milonga_host::Moment;
use milonga_host::observed_leases::ObservedLeases;
use milonga_store::keys::keyspace::{Keyspace, Lease};
use milonga_wire::Position;

/// Time between two checks of the leases that does not count for any of them.
const STANDSTILL: Duration = Duration::from_secs(10);

/// The last renewal of each lease, and when this front end first saw it.
#[derive(Debug)]
pub(crate) struct LeaseClocks {
    observed: ObservedLeases<i64>,
    /// When renewals could last be written.
    writable: Option<Moment>,
}

impl Default for LeaseClocks {
    fn default() -> Self {
        let counted_time = |passed, _| {
            if passed > STANDSTILL {
                Duration::ZERO
            } else {
                passed
            }
        };
        Self {
            observed: ObservedLeases::new(counted_time),
            writable: None,
        }
    }
}

impl LeaseClocks {
    /// Returns the leases that were not renewed for their whole lifetime, with their last renewals.
    pub(crate) fn due(&mut self, keyspace: &Keyspace, now: Moment) -> Vec<(i64, Position)> {
        if !keyspace.is_ready() {
            // Clients cannot renew any lease.
            self.observed.observe(now, []);
            return vec![];
        }

        let leases = keyspace
            .leases()
            .map(|(id, lease)| ((id, lease.renewed), seconds(lease.ttl)));
        self.observed.observe(now, leases);
        self.observed.unrenewed().collect()
    }

    /// Notes whether a renewal could be written now. If not, the time since the last one that could
    /// counts for no lease.
    pub(crate) fn note_write(&mut self, is_written: bool, now: Moment) {
        if let Some(writable) = self.writable.replace(now)
            && !is_written
        {
            self.observed.suspend(writable, now);
        }
    }

    pub(crate) fn remaining(&self, id: i64, lease: &Lease, now: Moment) -> i64 {
        let left = self
            .observed
            .remaining((id, lease.renewed), now)
            .unwrap_or(seconds(lease.ttl));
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
        let [old, new] = [7, 8].map(|id| ((id, Position(1)), Duration::from_secs(200)));
        for second in 0..95 {
            clocks.observed.observe(after(second), [old]);
        }
        clocks.observed.observe(after(95), [old, new]);

        clocks.note_write(true, after(90));
        clocks.note_write(false, after(100));
        clocks.note_write(false, after(101));
        clocks.note_write(true, after(110));

        let remaining = |renewal| clocks.observed.remaining(renewal, after(110)).unwrap();
        assert_eq!(remaining(old.0), Duration::from_secs(200 - 99));
        assert_eq!(remaining(new.0), Duration::from_secs(200 - 9));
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
