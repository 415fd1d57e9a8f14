//! The assignors, which divide the partitions among the members of a group. Pure.
//!
//! Only their results are stored, so they may change without a change of format.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{PartitionId, PartitionSet};
use crate::topics::names::TopicId;

/// Topics among which the partition for a move is chosen.
const CANDIDATES_MAX: usize = 32;

/// A strategy for dividing partitions among members.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Assignor {
    /// Even numbers of partitions, with few moves.
    Uniform,
    /// A range of each topic. Topics with the same size and subscribers are divided alike.
    Range,
}

/// A member, as assignors see it.
pub(super) struct Subscriber<'a> {
    pub(super) topics: BTreeSet<TopicId>,
    /// Its last target.
    pub(super) before: &'a PartitionSet,
}

impl Assignor {
    /// Kafka's name for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// The assignor that Kafka calls `name`, if there is one.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range]
            .into_iter()
            .find(|it| it.name() == name)
    }

    /// Returns the target of each member. `counts` has the number of partitions of each topic.
    pub(super) fn assign(
        self,
        counts: &BTreeMap<TopicId, i32>,
        members: &[Subscriber<'_>],
    ) -> Vec<PartitionSet> {
        match self {
            Self::Uniform => assign_uniformly(counts, members),
            Self::Range => assign_ranges(counts, members),
        }
    }
}

fn subscribers_of(topic: TopicId, members: &[Subscriber<'_>]) -> Vec<usize> {
    (0..members.len())
        .filter(|it| members[*it].topics.contains(&topic))
        .collect()
}

fn assign_ranges(counts: &BTreeMap<TopicId, i32>, members: &[Subscriber<'_>]) -> Vec<PartitionSet> {
    let mut targets = vec![PartitionSet::new(); members.len()];
    for (&topic, &count) in counts {
        let subscribers = subscribers_of(topic, members);
        let mut left = (0..count).map(|number| (topic, number));
        for (served, member) in subscribers.iter().enumerate() {
            let share = left.len().div_ceil(subscribers.len() - served);
            targets[*member].extend(left.by_ref().take(share));
        }
    }
    targets
}

/// Leaves each partition where it was, gives the free ones to the members with the fewest, and
/// then evens the numbers out.
fn assign_uniformly(
    counts: &BTreeMap<TopicId, i32>,
    members: &[Subscriber<'_>],
) -> Vec<PartitionSet> {
    let mut shares = vec![Share::default(); members.len()];
    let mut kept = PartitionSet::new();
    for (share, member) in shares.iter_mut().zip(members) {
        for &(topic, number) in member.before {
            let exists = counts.get(&topic).is_some_and(|count| number < *count);
            if exists && member.topics.contains(&topic) && kept.insert((topic, number)) {
                share.add((topic, number));
            }
        }
    }

    for (&topic, &count) in counts {
        let all = (0..count).map(|number| (topic, number));
        let free: Vec<_> = all.filter(|it| !kept.contains(it)).collect();
        if free.is_empty() {
            continue;
        }
        let subscribers = subscribers_of(topic, members).into_iter();
        let mut by_size: BTreeSet<_> = subscribers.map(|it| (shares[it].size, it)).collect();
        for partition in free {
            if let Some((size, member)) = by_size.pop_first() {
                shares[member].add(partition);
                by_size.insert((size + 1, member));
            }
        }
    }

    while even_out(&mut shares, members) {}
    shares.into_iter().map(Share::into_target).collect()
}

/// Moves partitions from the largest shares to those that are smaller by two or more. Returns true
/// if any has moved. Each move lowers the sum of the squared sizes, so the moves come to an end.
fn even_out(shares: &mut [Share], members: &[Subscriber<'_>]) -> bool {
    let mut by_size: BTreeSet<_> = shares.iter().map(|it| it.size).zip(0_usize..).collect();
    let mut givers = by_size.clone();
    let mut has_moved = false;
    while let Some((size, giver)) = givers.pop_last() {
        let mut smaller = by_size.iter().take_while(|(other, _)| other + 1 < size);
        let found = smaller.find_map(|&(_, taker)| {
            let topic = shares[giver].choose_topic(&shares[taker], &members[taker].topics)?;
            Some((taker, topic))
        });
        let Some((taker, topic)) = found else {
            continue;
        };

        for member in [giver, taker] {
            by_size.remove(&(shares[member].size, member));
            givers.remove(&(shares[member].size, member));
        }
        if let Some(partition) = shares[giver].take(topic) {
            shares[taker].add(partition);
            has_moved = true;
        }
        for member in [giver, taker] {
            by_size.insert((shares[member].size, member));
            givers.insert((shares[member].size, member));
        }
    }
    has_moved
}

/// The partitions of a member.
#[derive(Clone, Default)]
struct Share {
    /// No list is empty.
    by_topic: BTreeMap<TopicId, Vec<i32>>,
    size: usize,
}

impl Share {
    fn add(&mut self, (topic, number): PartitionId) {
        self.by_topic.entry(topic).or_default().push(number);
        self.size += 1;
    }

    /// Removes the partition of a topic that was added last.
    fn take(&mut self, topic: TopicId) -> Option<PartitionId> {
        let numbers = self.by_topic.get_mut(&topic)?;
        let number = numbers.pop()?;
        if numbers.is_empty() {
            self.by_topic.remove(&topic);
        }
        self.size -= 1;
        Some((topic, number))
    }

    /// A topic among `wanted` to give to `taker`: that of which it has the least, in comparison.
    fn choose_topic(&self, taker: &Self, wanted: &BTreeSet<TopicId>) -> Option<TopicId> {
        let candidates = self
            .by_topic
            .iter()
            .filter(|(topic, _)| wanted.contains(topic));
        let chosen = candidates
            .take(CANDIDATES_MAX)
            .max_by_key(|(topic, numbers)| {
                numbers
                    .len()
                    .saturating_sub(taker.by_topic.get(topic).map_or(0, Vec::len))
            });
        chosen.map(|(topic, _)| *topic)
    }

    fn into_target(self) -> PartitionSet {
        let topics = self.by_topic.into_iter();
        topics
            .flat_map(|(topic, numbers)| std::iter::repeat(topic).zip(numbers))
            .collect()
    }
}
