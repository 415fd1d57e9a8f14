//! Runs a transaction for each line of stdin, in the JSON of `milonga txn`, and prints a line with
//! each outcome. Unlike that command, it loads the keys only once.
//!
//! ```text
//! cargo run -p milonga-store --example transact_lines -- milonga.toml < transactions.jsonl
//! ```
#![allow(clippy::print_stdout, reason = "an example prints")]

use milonga_client::ClusterConfig;
use milonga_store::Store;
use milonga_store::transaction::json;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let file = std::env::args()
        .nth(1)
        .ok_or("usage: transact_lines CLUSTER-FILE")?;
    let store = Store::new(&ClusterConfig::load(file.as_ref())?.connect()?);

    for line in std::io::stdin().lines() {
        let transaction = json::decode(line?.as_bytes(), "", None)?;
        let answer = match store.transact(&transaction).await {
            Ok(outcome) => json::encode(&outcome),
            Err(error) => {
                serde_json::json!({"error": error.to_string(), "unknown": error.is_unknown()})
            }
        };
        println!("{answer}");
    }
    Ok(())
}
