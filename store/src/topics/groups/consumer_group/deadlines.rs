//! The timeouts of members, which only their coordinator knows. Pure.
//!
//! A new coordinator starts them again, so a change of coordinator removes no member early. So does
//! a coordinator after an outage, during which the members may have been at another.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;

use super::{ConsumerGroup, ConsumerMember, PartitionId};

/// The session and rebalance timeouts of one group's members.
#[derive(Debug, Default)]
pub struct MemberDeadlines {
    /// The coordinator's period between outages in which the timeouts were started.
    period: u64,
    heard_at: BTreeMap<String, Moment>,
    /// The members that must give up partitions or join again, and the time since which they must.
    awaited: BTreeMap<String, (MemberProgress, Moment)>,
}

/// A member's epoch, the number of its partitions, and those that it must give up. Each step
/// towards its target changes one.
type MemberProgress = (i32, usize, BTreeMap<PartitionId, i32>);

fn progress_of(member: &ConsumerMember) -> MemberProgress {
    (member.epoch, member.assigned.len(), member.revoking.clone())
}

impl MemberDeadlines {
    /// These timeouts, without those of another period between outages.
    pub fn in_period(&mut self, period: u64) -> &mut Self {
        if self.period != period {
            *self = Self {
                period,
                ..Self::default()
            };
        }
        self
    }

    /// Restarts the session timeout of a member.
    pub fn note_heartbeat(&mut self, member: &str, now: Moment) {
        self.heard_at.insert(member.to_owned(), now);
    }

    /// The members that are silent, or have not done their part within their rebalance timeout.
    /// Starts the timeouts that are new. Classic members have their own `session_timeout`.
    pub fn find_expired(
        &mut self,
        group: &ConsumerGroup,
        session_timeout: Duration,
        now: Moment,
    ) -> Vec<String> {
        self.heard_at.retain(|id, _| group.members.contains_key(id));
        self.awaited.retain(|id, (progress, _)| {
            group
                .members
                .get(id)
                .is_some_and(|it| progress_of(it) == *progress)
        });

        let mut expired = vec![];
        for (id, member) in &group.members {
            let heard_at = self.heard_at.entry(id.clone()).or_insert(now);
            let own = member
                .classic
                .as_ref()
                .map(|it| Duration::from_millis(it.session_ms.into()));
            let mut is_expired = now.since(*heard_at) >= own.unwrap_or(session_timeout);

            if !member.revoking.is_empty() || (own.is_some() && group.must_rejoin(id, member)) {
                let entry = self.awaited.entry(id.clone());
                let (_, since) = entry.or_insert_with(|| (progress_of(member), now));
                is_expired |=
                    now.since(*since) >= Duration::from_millis(member.rebalance_ms.into());
            } else {
                self.awaited.remove(id);
            }

            if is_expired {
                expired.push(id.clone());
            }
        }
        expired
    }
}
