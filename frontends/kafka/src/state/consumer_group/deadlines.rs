//! The timeouts of members, which only their coordinator knows. Pure.
//!
//! A new coordinator starts them again, so a change of coordinator removes no member early. So does
//! a coordinator after an outage, during which the members may have been at another.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;

use super::{ConsumerGroup, PartitionId};

#[derive(Debug, Default)]
pub(crate) struct MemberDeadlines {
    /// The coordinator's period between outages in which the timeouts were started.
    period: u64,
    heard_at: BTreeMap<String, Moment>,
    /// The partitions that each member must give up, and the time since which it must.
    revoking: BTreeMap<String, (BTreeMap<PartitionId, i32>, Moment)>,
}

impl MemberDeadlines {
    /// These timeouts, without those of another period between outages.
    pub(crate) fn in_period(&mut self, period: u64) -> &mut Self {
        if self.period != period {
            *self = Self {
                period,
                ..Self::default()
            };
        }
        self
    }

    pub(crate) fn note_heartbeat(&mut self, member: &str, now: Moment) {
        self.heard_at.insert(member.to_owned(), now);
    }

    /// The members that are silent, or keep partitions beyond their rebalance timeout. Starts the
    /// timeouts that are new.
    pub(crate) fn find_expired(
        &mut self,
        group: &ConsumerGroup,
        session_timeout: Duration,
        now: Moment,
    ) -> Vec<String> {
        self.heard_at.retain(|id, _| group.members.contains_key(id));
        self.revoking.retain(|id, (partitions, _)| {
            group
                .members
                .get(id)
                .is_some_and(|it| it.revoking == *partitions)
        });
        let mut expired = vec![];
        for (id, member) in &group.members {
            let heard_at = self.heard_at.entry(id.clone()).or_insert(now);
            let mut is_expired = now.since(*heard_at) >= session_timeout;
            if !member.revoking.is_empty() {
                let entry = self.revoking.entry(id.clone());
                let (_, since) = entry.or_insert_with(|| (member.revoking.clone(), now));
                is_expired |=
                    now.since(*since) >= Duration::from_millis(member.rebalance_ms.into());
            }
            if is_expired {
                expired.push(id.clone());
            }
        }
        expired
    }
}
