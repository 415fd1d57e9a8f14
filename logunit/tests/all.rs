//! The store of a log unit from outside, in one program.

#![allow(
    clippy::unwrap_used,
    reason = "helpers of tests are no tests to the lint"
)]

mod collection;
mod common;
mod damage;
mod reader;
mod rewind;
mod store;
mod store_model;
