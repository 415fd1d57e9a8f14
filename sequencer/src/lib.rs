//! The sequencer: a counter and the last positions of every stream, in memory only.
//!
//! [`PositionCounter`] decides without waiting; [`Sequencer`] handles messages and asks the layout
//! servers. Nothing touches a disk: a restarted sequencer issues nothing until a later term lists
//! its new incarnation.
//!
//! ```text
//! control client          sequencer              layout servers
//!     │── Seal(t) ───────────▶│  issues nothing below t
//!     │◀─ counter ────────────│
//!     │     (the layout of t is decided)
//!     │── Bootstrap(t, tails) ▶│  issues in t
//! client                      │
//!     │── Tokens(t) ─────────▶│  answered at once
//!     │── End(t) ────────────▶│── Confirm(t) ─────────▶│  a round that began after the request
//!     │◀─ end ────────────────│◀─ Confirmed, majority ──│
//!     │── Moves(t) ──────────▶│  may wait until a subscribed stream gets a token
//! ```

mod config;
mod confirm;
mod counter;
mod journal;
mod placed;
pub mod quota;
mod server;
mod streams;
mod subscriptions;
mod unused;

pub use config::{SequencerConfig, SequencerSettings};
pub use counter::{CounterStatus, PositionCounter};
pub use server::Sequencer;
