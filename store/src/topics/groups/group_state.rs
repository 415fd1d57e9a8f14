//! The states of groups, of either protocol. Pure.

/// The state of a group, as tools show it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum GroupState {
    /// The group has no members.
    Empty,
    /// All members have their assignments.
    Stable,
    /// A classic group waits for its members to join.
    PreparingRebalance,
    /// A classic group waits for the assignments of its leader.
    CompletingRebalance,
    /// Members of the `consumer` protocol are on the way to their targets.
    Reconciling,
    /// There is no such group.
    Dead,
}

impl GroupState {
    /// Kafka's name for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Stable => "Stable",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Reconciling => "Reconciling",
            Self::Dead => "Dead",
        }
    }
}
