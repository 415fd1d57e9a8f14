//! An order service without an outbox, and a consumer that counts each order exactly once.
//!
//! ```text
//! cargo run -p orders -- place shoes     takes one from /stock/shoes, and tells the topic `orders`
//! cargo run -p orders -- ship 0          counts the orders of partition 0 in /shipped/ARTICLE
//! ```
//! `MILONGA_CLUSTER` names the cluster file, if it is not that of `milonga dev`.
#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "an example"
)]

use std::time::Duration;

use milonga_client::ClusterConfig;
use milonga_store::{GroupPartition, Store, StoreTransaction, TopicRecord};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> Result {
    let file = std::env::var("MILONGA_CLUSTER").unwrap_or("milonga-dev/milonga.toml".to_owned());
    let store = Store::new(&ClusterConfig::load(file.as_ref())?.connect()?);

    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [verb, article] if verb == "place" => place(&store, article).await,
        [verb, partition] if verb == "ship" => ship(&store, partition.parse()?).await,
        _ => Err("usage: orders place ARTICLE | orders ship PARTITION".into()),
    }
}

/// Lowers the stock and sends the order: both, or neither.
async fn place(store: &Store, article: &str) -> Result {
    let key = format!("/stock/{article}");
    loop {
        let (stock, revision) = read_number(store, &key).await?;
        if stock == 0 {
            return Err(format!("{article}: sold out").into());
        }

        let order = StoreTransaction::new()
            .if_revision(key.clone(), revision)
            .put(key.clone(), (stock - 1).to_string())
            .send("orders", TopicRecord::new(article.to_owned(), "1"));
        if store.transact(&order).await?.succeeded {
            println!("ordered {article}, {} left", stock - 1);
            return Ok(());
        }
    }
}

/// Counts an order and commits its offset: both, or neither. A second consumer of the partition
/// does no harm, since only one of them finds the offset unchanged.
async fn ship(store: &Store, partition: i32) -> Result {
    let progress = GroupPartition::new("shipping", "orders", partition);
    loop {
        let mut committed = store.committed_offset(&progress).await?;
        let orders = store
            .read("orders", partition, committed.unwrap_or(0))
            .await?;
        if orders.is_empty() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        for (offset, order) in orders {
            let article = String::from_utf8(order.key.unwrap_or_default().into())?;
            let key = format!("/shipped/{article}");
            let (shipped, revision) = read_number(store, &key).await?;

            let shipment = StoreTransaction::new()
                .if_offset(&progress, committed)
                .if_revision(key.clone(), revision)
                .put(key, (shipped + 1).to_string())
                .commit_offset(&progress, offset + 1);
            if !store.transact(&shipment).await?.succeeded {
                break;
            }
            committed = Some(offset + 1);
            println!("shipped {article}, {} in all", shipped + 1);
        }
    }
}

/// The number in a key, and the revision of its last change. Both are 0 for a missing key.
async fn read_number(store: &Store, key: &str) -> Result<(u64, i64)> {
    Ok(match store.keys().await?.get(key.to_owned()).await? {
        Some(found) => (str::from_utf8(&found.value)?.parse()?, found.mod_revision),
        None => (0, 0),
    })
}
