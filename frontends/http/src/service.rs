//! Answers requests from the log. `routes.rs` names the function for each path.

mod append;
mod context;
mod cursors;
mod follow;
mod read;
pub(crate) mod routes;
mod shared_tail;
mod stream_names;
