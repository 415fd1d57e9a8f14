//! The parts that all front ends share, whatever their protocol.
//!
//! A front end serves programs that have no Milonga client, and keeps its state in the log. Its own
//! crate has the protocol. This one has the rest:
//!
//! - [`listener`] accepts connections, checks certificates, and limits the number of clients.
//! - [`http`] serves HTTP/1.1 and HTTP/2 on a listener, and drains it.
//! - [`login`] checks passwords and tokens, and gives each request its rights.
//! - [`roles`] refuses pages in a browser, and the certificates of servers.
//! - [`seat`] counts the connections and calls of each user.
//! - [`request_memory`] limits the bytes that clients send, and [`answers`] those that they get.
//! - [`unauthenticated`] limits the calls of clients without a login.
//! - [`registry`] lists the front ends that run.
//! - [`entries`], [`refusal`] and [`terminal`] present the log alike over HTTP and in commands.
//!
//! Nothing here reads flags or files, handles signals, or prints.

pub mod answers;
pub mod entries;
pub mod http;
pub mod listener;
pub mod login;
pub mod refusal;
pub mod registry;
pub mod request_memory;
pub mod roles;
pub mod seat;
pub mod terminal;
pub mod unauthenticated;
pub mod write_rates;
