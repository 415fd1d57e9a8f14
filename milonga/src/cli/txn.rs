//! `milonga txn`: one transaction over etcd's keys, records and offsets.

use std::io::Read;
use std::path::PathBuf;

use milonga_store::transaction::json;
use milonga_store::{Store, StoreOutcome};

use super::context::CommandContext;
use super::input::open;
use crate::failure::{Failure, Outcome};

#[derive(Debug, clap::Args)]
#[command(after_help = r#"Example:
  milonga txn -f sale.json --idempotency-key order-17

  {"if":   [{"key": "/stock/shoes", "value": "7"}],
   "then": [{"put":  {"key": "/stock/shoes", "value": "6"}},
            {"send": {"topic": "sales", "key": "shoes", "value": "sold one"}}],
   "else": [{"get":  {"key": "/stock/shoes"}}]}

A condition has `key`, and one of `value`, `revision`, `absent` and `exists`; or it has `group`,
`topic` and `partition`, and `offset` or `absent`. The other steps are `delete` with `key`, and
`commit` with `group`, `topic`, `partition` and `offset`.

It exits 0 after either branch, and 6 if the outcome is unknown. For maps, see `milonga kv txn`."#)]
pub(super) struct TxnCommand {
    /// The transaction in JSON; `-` reads stdin.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Runs the transaction once, however often it is sent with this key. Retries return the first
    /// outcome.
    #[arg(long, value_name = "K")]
    idempotency_key: Option<String>,
}

impl TxnCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let mut text = vec![];
        let read = open(&self.file)?
            .take(json::TEXT_BYTES_MAX as u64 + 1)
            .read_to_end(&mut text);
        read.map_err(|why| Failure::file(&self.file, why))?;

        let key = self.idempotency_key.as_ref().map(String::as_bytes);
        let transaction = json::decode(&text, "", key)
            .map_err(|why| Failure::usage(format!("{why}; see `milonga txn --help`")))?;

        let outcome = Store::new(&context.cluster.connect()?)
            .transact(&transaction)
            .await?;
        context
            .output
            .one(&json::encode(&outcome), || describe(&outcome))
    }
}

fn describe(outcome: &StoreOutcome) -> String {
    let branch = if outcome.succeeded { "then" } else { "else" };
    let before = if outcome.is_repeated {
        " (done before)"
    } else {
        ""
    };
    let mut lines = vec![format!("{branch} at revision {}{before}", outcome.revision)];

    for record in &outcome.records {
        let offset = record
            .offset
            .map_or(String::new(), |it| format!(" at offset {it}"));
        lines.push(format!(
            "sent to {}/{}{offset}",
            record.topic, record.partition
        ));
    }
    for found in outcome.keys().unwrap_or_default() {
        let [key, value] = [&found.key, &found.value].map(|it| json::encode_bytes(it).0);
        lines.push(format!("{key}\t{value}\trevision {}", found.mod_revision));
    }
    lines.join("\n")
}
