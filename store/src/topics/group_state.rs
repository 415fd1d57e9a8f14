//! The states of groups, of either protocol. Pure.

/// The state of a group, as tools show it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum GroupState {
    Empty,
    Stable,
    PreparingRebalance,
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
