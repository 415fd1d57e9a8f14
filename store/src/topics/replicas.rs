//! The copies of the log, in the form in which Kafka's tools read replicas. Pure.
//!
//! - KAFKA-45 A partition lists a replica for each copy that the log should make of a new record,
//!   and an in-sync replica for each copy that it makes. Tools and alerts compare these numbers
//!   with each other, and with `min.insync.replicas`.
//! - KAFKA-80 With two front ends or more, a missing copy leaves an id among the replicas that is
//!   not among those in sync. Some tools compare the lists as sets.
//! - KAFKA-91 A write with `acks=all` is acknowledged only with `min.insync.replicas` copies, or
//!   with all that the log should make, if those are fewer. Source: Kafka 4.4.0 caps the setting at
//!   the replicas of the topic.

use std::iter;

use milonga_wire::{Layout, Position};

/// Copies of each new record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReplicaCounts {
    /// Those that the log should make.
    pub wanted: usize,
    /// Those that it makes.
    pub in_sync: usize,
}

impl ReplicaCounts {
    /// The counts to report while the layout is unknown.
    pub const SINGLE: Self = Self {
        wanted: 1,
        in_sync: 1,
    };

    /// Every partition writes to all open chains, so the shortest one counts.
    pub fn of(layout: &Layout) -> Self {
        let chains = layout.open_segment().chains.iter();
        let in_sync = chains.map(|chain| chain.units.len()).min().unwrap_or(1);
        let wanted = in_sync.max(layout.settings.replicas.into());
        Self { wanted, in_sync }
    }

    /// The replication factor of every topic.
    pub fn factor(self) -> i16 {
        i16::try_from(self.wanted).unwrap_or(i16::MAX)
    }

    /// The replicas of a partition, and those in sync. Clients accept only ids of brokers there, so
    /// the live front ends stand for the copies. If they are too few, the leader stands for
    /// several. It comes first, so that the last id never repeats an earlier one (KAFKA-80).
    pub fn list(self, leader: i32, brokers: &[i32]) -> (Vec<i32>, Vec<i32>) {
        let higher = brokers.iter().filter(|id| **id > leader);
        let lower = brokers.iter().filter(|id| **id < leader);
        let others = higher.chain(lower);
        let leader_copies = self.wanted.saturating_sub(others.clone().count()).max(1);
        let ids = iter::repeat_n(&leader, leader_copies).chain(others);
        let first = |count| ids.clone().take(count).copied().collect();
        (first(self.wanted), first(self.in_sync))
    }
}

/// The highest `min.insync.replicas` that a layout meets (KAFKA-91).
///
/// Check it before a write, and again afterwards: a chain may have lost a unit in between.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AssuredCopies(u32);

impl AssuredCopies {
    /// The log makes all the copies that it should, which meets any setting.
    pub const ALL: Self = Self(u32::MAX);

    /// The copies that a new record will get.
    pub fn of(layout: &Layout) -> Self {
        Self::since(layout, layout.open_segment().start)
    }

    /// The copies that all records have from `position` on.
    pub fn since(layout: &Layout, position: Position) -> Self {
        let segments = layout.segments.iter();
        let later = segments.filter(|it| it.end.is_none_or(|end| end > position));
        let chains = later.flat_map(|it| &it.chains);
        let shortest = chains.map(|chain| chain.units.len()).min().unwrap_or(0);
        let copies = shortest.max(layout.settings.needed().into());

        if copies >= layout.settings.replicas.into() {
            return Self::ALL;
        }
        Self(copies as u32)
    }

    /// True if a topic whose `min.insync.replicas` is `demanded` takes writes.
    pub fn meets(self, demanded: u32) -> bool {
        demanded <= self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// KAFKA-45.
    #[test]
    fn the_number_of_front_ends_does_not_change_the_number_of_replicas() {
        let counts = ReplicaCounts {
            wanted: 3,
            in_sync: 2,
        };
        assert_eq!(counts.list(4, &[0, 1, 4, 5]), (vec![4, 5, 0], vec![4, 5]));
        assert_eq!(counts.list(1, &[1]), (vec![1, 1, 1], vec![1, 1]));
    }

    /// KAFKA-80. Regression: the replicas 1, 0, 1 with 1, 0 in sync are healthy as sets.
    #[test]
    fn a_missing_copy_shows_as_an_id_that_is_not_in_sync() {
        for wanted in 2..6 {
            for brokers in [&[0, 1][..], &[0, 1, 2]] {
                let in_sync = wanted - 1;
                let (replicas, synced) = ReplicaCounts { wanted, in_sync }.list(1, brokers);

                assert_eq!((replicas.len(), synced.len()), (wanted, in_sync));
                assert_eq!(replicas[0], 1);
                assert!(replicas.iter().any(|id| !synced.contains(id)));
            }
        }
    }
}
