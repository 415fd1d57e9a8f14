//! Uses a counter, a register, a set and a queue: orders get numbers, and each is shipped once.
//!
//! ```text
//! cargo run -p milonga-objects --example types -- milonga.toml
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

use std::error::Error;
use std::time::Duration;

use milonga_client::ClusterConfig;
use milonga_objects::{Counter, Objects, Queue, Register, Set};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1).ok_or("expected a cluster file")?;
    let log = ClusterConfig::load(file.as_ref())?.connect()?;
    let objects = Objects::new(&log);

    // A counter gives no two processes the same number.
    let numbers = Counter::open(&objects, "order-numbers").await?;
    let order = format!("order {}", numbers.add_and_get(1).await?);

    // Of all processes that insert an element into a set, one learns that it is new.
    let customers = Set::open(&objects, "customers").await?;
    if customers.insert("ada").await? {
        println!("ada is a new customer");
    }

    // A register holds one value. This write succeeds only if it is the first.
    let first = Register::open(&objects, "first-order").await?;
    if first.set_if(None, order.clone()).await?.is_ok() {
        println!("{order} is the first");
    }

    // A claimed element returns to its queue if the worker dies before it is done.
    let parcels = Queue::open(&objects, "parcels").await?;
    parcels.push(order).await?;
    while let Some(parcel) = parcels.claim("worker-1", Duration::from_secs(30)).await? {
        println!("{} is shipped", parcel.element().value.escape_ascii());
        parcel.done().await?;
    }
    Ok(())
}
