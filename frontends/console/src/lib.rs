//! The console: the cluster and its data in a browser.
//!
//! It is a front end. The pages are the files in `web/`, which are part of the binary. They
//! call the JSON API in `routes.rs`, and poll it for live views.
//!
//! ```text
//! request ─▶ browser.rs ─▶ access.rs ─┬▶ cluster.rs ◀─ watcher.rs, once a second for all viewers
//!            same origin   its rule   ├▶ data.rs ────▶ the explorer, which filters by grants
//!                                     └▶ changes.rs ─▶ the store, and the audit log
//! ```

mod access;
mod assets;
mod backup;
mod browser;
mod changes;
mod cluster;
mod context;
mod data;
mod error;
mod listener;
mod login;
mod permits;
mod routes;
mod samples;
mod sessions;
mod settings;
#[cfg(test)]
mod tests;
mod watcher;

pub use self::changes::ChangePolicy;
pub use self::listener::ConsoleServer;
pub use self::settings::ConsoleSettings;
