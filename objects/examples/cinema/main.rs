//! An object of your own, with a transaction and snapshots. `docs/objects.md` explains it.
//!
//! ```text
//! cargo run -p milonga-objects --example cinema -- milonga.toml book 1 ada
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

mod seats;

use std::error::Error;

use milonga_client::ClusterConfig;
use milonga_objects::retention::RetentionTask;
use milonga_objects::{Map, Objects, PlayError, View};

use crate::seats::{SeatUpdate, Seats};

const USAGE: &str = "usage: cinema CLUSTER-FILE (book SEAT GUEST | sell GUEST | list | retain)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (file, command) = words.split_first().ok_or(USAGE)?;

    let log = ClusterConfig::load(file.as_ref())?.connect()?;
    let objects = Objects::new(&log);
    let seats = objects.open::<Seats>("friday").await?;

    match *command {
        ["book", seat, guest] => {
            let update = SeatUpdate::Book(seat.parse()?, guest.to_owned());
            match seats.update(&update).await? {
                (position, true) => println!("booked at position {position}"),
                (_, false) => println!("seat {seat} is taken"),
            }
        }
        ["sell", guest] => sell(&objects, &seats, guest).await?,
        ["list"] => println!("{:?}", seats.read(|state| state.guests.clone()).await?),
        ["retain"] => RetentionTask::new(&objects).only::<Seats>().run().await,
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Books the first free seat and writes an invoice: both, or neither.
async fn sell(objects: &Objects, seats: &View<Seats>, guest: &str) -> Result<(), Box<dyn Error>> {
    let invoices = Map::open(objects, "invoices").await?;
    let sale = objects.transact(|txn| {
        let free = txn.read(seats, |state| {
            (1..=100).find(|seat| !state.guests.contains_key(seat))
        })?;
        if let Some(seat) = free {
            txn.update(seats, &SeatUpdate::Book(seat, guest.to_owned()));
            txn.put(&invoices, format!("friday/{seat}"), guest.to_owned());
        }
        Ok::<_, PlayError>(free)
    });
    match sale.await?.value {
        Some(seat) => println!("{guest} gets seat {seat}"),
        None => println!("sold out"),
    }
    Ok(())
}
