//! The means to show objects to people: what a record asks for, what it did, and past states.
//!
//! A record holds a request, and only replay tells its effect (O6). [`RecordContent`] finds the
//! updates in a record, and an [`Inspector`] describes them. An [`ObjectCopy`] replays one object
//! up to any position, and keeps an [`Observation`] of each recent update.

mod builtin;
mod copy;
mod effect;
mod journal;
mod record;

pub use self::builtin::builtin_inspectors;
pub use self::copy::{Inspector, ObjectCopy, oldest_state};
pub use self::effect::{EFFECTS_MAX, Effect, Inspect, Observation, Subject, Verdict};
pub use self::record::{RecordContent, RecordedWrite, read_updates, read_value};
pub use crate::types::lease_renewal::leases_stream;
