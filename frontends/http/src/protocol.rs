//! Requests and errors, as clients send and get them. Pure.

pub(crate) mod authorization;
pub(crate) mod error;
#[cfg(test)]
mod fuzz_tests;
pub(crate) mod request;

/// The description of the API, as it is served at `/v1/openapi.json`.
pub(crate) const DESCRIPTION: &str = include_str!("protocol/openapi.json");
