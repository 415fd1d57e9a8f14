//! Sells what is in stock: two maps in one transaction, so that nothing is sold twice, however many
//! shops there are.
//!
//! ```text
//! cargo run -p milonga-objects --example shop -- milonga.toml tango-shoes ada
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

use std::error::Error;

use milonga_client::ClusterConfig;
use milonga_objects::{Map, Objects};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [file, article, customer] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        return Err("usage: shop CLUSTER-FILE ARTICLE CUSTOMER".into());
    };
    let log = ClusterConfig::load(file.as_ref())?.connect()?;
    let objects = Objects::new(&log);
    let stock = Map::open(&objects, "stock").await?;
    let orders = Map::open(&objects, "orders").await?;

    let sold = objects.transact(|txn| {
        let stored = txn.get(&stock, article.as_bytes())?;
        let left: u64 = stored.map_or(Ok(0), |text| String::from_utf8_lossy(&text).parse())?;
        if left > 0 {
            txn.put(&stock, article.clone(), (left - 1).to_string());
            txn.put(&orders, format!("{customer}/{article}"), "to be sent");
        }
        Ok::<_, Box<dyn Error>>(left > 0)
    });
    match sold.await {
        Ok(sold) if sold.value => println!("{customer} gets {article}"),
        Ok(_) => println!("there is no {article} left"),
        Err(error) => return Err(error.to_string().into()),
    }
    Ok(())
}
