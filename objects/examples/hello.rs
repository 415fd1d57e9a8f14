//! The program of the README: it appends a record, and counts its own runs.
//!
//! ```text
//! cargo run -p milonga-objects --example hello -- milonga.toml
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

use std::error::Error;

use milonga_client::ClusterConfig;
use milonga_objects::{Counter, Objects};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1).ok_or("usage: hello CLUSTER-FILE")?;
    let log = ClusterConfig::load(file.as_ref())?.connect()?;
    let position = log.append("hello").await?;

    let objects = Objects::new(&log);
    let visits = Counter::open(&objects, "visits").await?;
    let count = visits.add_and_get(1).await?;
    println!("appended at {position}; this is visit {count}");
    Ok(())
}
