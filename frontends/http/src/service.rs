//! Answers requests from the log. `routes.rs` names the function for each path.

mod access;
#[cfg(test)]
mod access_tests;
mod append;
mod context;
mod cursors;
mod follow;
mod login;
mod object_streams;
mod read;
pub(crate) mod routes;
mod shared_tail;
mod stream_names;
mod txn;
mod unread_body;
mod usage;
