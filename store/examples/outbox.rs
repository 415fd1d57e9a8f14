//! Sells an article and tells of it: the stock and the record in the topic change together, or not
//! at all.
//!
//! ```text
//! cargo run -p milonga-store --example outbox -- milonga.toml tango-shoes
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

use std::error::Error;

use milonga_client::ClusterConfig;
use milonga_objects::{Map, Objects};
use milonga_store::{Topic, TopicRecord};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let [file, article] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        return Err("usage: outbox CLUSTER-FILE ARTICLE".into());
    };
    let log = ClusterConfig::load(file.as_ref())?.connect()?;
    let objects = Objects::new(&log);
    let stock = Map::open(&objects, "stock").await?;
    let sales = Topic::open(&objects, "kafka", "sales").await?;
    let sales = sales.ok_or("create the topic `sales` first")?;

    let sold = objects.transact(|txn| {
        let stored = txn.get(&stock, article.as_bytes())?;
        let left: u64 = stored.map_or(Ok(0), |text| String::from_utf8_lossy(&text).parse())?;
        if left > 0 {
            txn.put(&stock, article.clone(), (left - 1).to_string());
            let record = TopicRecord::new(article.clone(), format!("{} left", left - 1));
            sales.send(txn, &record)?;
        }
        Ok::<_, Box<dyn Error>>(left > 0)
    });
    match sold.await {
        Ok(sold) if sold.value => println!("sold, and the sale is in the topic"),
        Ok(_) => println!("there is no {article} left"),
        Err(error) => return Err(error.to_string().into()),
    }
    Ok(())
}
