//! The log over HTTP, for scripts and for languages without a client.
//!
//! ```text
//! curl, scripts, … ──JSON and server-sent events──▶ front end ──records──▶ the log
//! ```
//! [`HttpServer`] serves the API on a port of its own, and [`log_routes`] adds it to another
//! server. `protocol/` decodes requests and names errors, and its `openapi.json` describes the API.
//! `service/` calls the log. The front end has no state, so any number of them may run.

mod listener;
mod protocol;
mod service;

pub use listener::HttpServer;
pub use service::routes::log_routes;
