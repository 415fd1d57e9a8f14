//! The log unit: a durable write-once store that knows positions and terms, not chains or layouts.
//!
//! `unit.rs` decides what a request may do (pure), `store/` keeps records on disk, and `server.rs`
//! handles messages.

mod config;
mod server;
pub mod storage;
pub mod unit;

pub use config::{ScrubOptions, UnitConfig, UnitSettings};
pub use server::UnitService;
pub mod store;
