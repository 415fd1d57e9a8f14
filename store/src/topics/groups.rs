//! Groups of consumers: those of the classic and of the `consumer` protocol, and share groups.

pub mod classic_group;
pub mod consumer_group;
pub mod consumer_protocol;
pub mod group_state;
pub mod share;
