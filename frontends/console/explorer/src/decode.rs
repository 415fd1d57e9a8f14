//! The decoder of the timeline and of the commands: from a record and its outcomes to an event.

mod changes;
pub(crate) mod event;
pub(crate) mod filter;
pub(crate) mod outcomes;
pub(crate) mod requests;
