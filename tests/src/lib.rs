//! Tests that need more than one part of Milonga: the simulator, the invariants and the house
//! rules.

pub mod decoders;
pub mod history;
pub mod invariants;
pub mod mutations;
pub mod object_history;
pub mod scenarios;
pub mod sim;
pub mod test_archive;
