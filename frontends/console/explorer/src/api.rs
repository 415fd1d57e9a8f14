//! Queries and pages. A query is flat, so that it fits a URL, and all its fields have defaults.

pub(crate) mod error;
pub(crate) mod kafka;
pub(crate) mod keys;
pub(crate) mod page;
pub(crate) mod streams;
pub(crate) mod timeline;
pub(crate) mod users;
