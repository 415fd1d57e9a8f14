//! `milonga kv import`: puts the output of `milonga kv export`.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_objects::map::KEY_BYTES_MAX;
use milonga_objects::{Map, UpdateError};
use milonga_wire::limits::ENTRY_BYTES_MAX;
use serde::Serialize;

use super::pair::KeyValue;
use crate::cli::context::CommandContext;
use crate::cli::input::open;
use crate::cli::object::check_not_removed;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, progress};

const CONCURRENT_PUTS: usize = 256;
/// JSON takes up to six bytes for each of a record.
const LINE_BYTES_MAX: usize = 8 * ENTRY_BYTES_MAX;

#[derive(Serialize)]
struct ImportSummary {
    #[serde(rename = "imported")]
    keys: u64,
    position: Option<u64>,
    /// Keys that were bound to a lease, which may have ended since.
    passed_over: u64,
}

/// Puts lines concurrently, but never two of the same key: the later one must win.
pub(super) async fn import(context: &CommandContext, map: &Map, path: &Path) -> Outcome {
    let file = open(path)?;
    let bar = progress(None, "keys");
    let mut done = ImportSummary {
        keys: 0,
        position: None,
        passed_over: 0,
    };
    let mut keys = BTreeSet::new();
    let mut batch: Vec<(Bytes, Bytes)> = vec![];

    for (number, text) in (1..).zip(bounded_lines(file)) {
        let put = done.keys;
        let wrong = |why: &dyn std::fmt::Display| {
            let text = format!(
                "line {number}: {why}; {put} put so far; a retry is safe",
                put = counted(put, "key")
            );
            Failure::file(path, text)
        };
        let text = text.map_err(|why| wrong(&why))?;
        if text.trim().is_empty() {
            continue;
        }

        let pair: KeyValue = serde_json::from_str(&text).map_err(|why| wrong(&why))?;
        let (key, value) = pair.bytes().map_err(|why| wrong(&why))?;
        if pair.lease.is_some() {
            done.passed_over += 1;
            continue;
        }
        if key.len() > KEY_BYTES_MAX || key.len() + value.len() > ENTRY_BYTES_MAX {
            let key = key.len();
            let value = value.len();
            return Err(wrong(&format!(
                "a key of {key} and a value of {value} bytes; expected a key up to {KEY_BYTES_MAX}, and {ENTRY_BYTES_MAX} together"
            )));
        }

        if batch.len() == CONCURRENT_PUTS || !keys.insert(key.clone()) {
            done.put(map, &mut batch).await?;
            keys = BTreeSet::from([key.clone()]);
        }
        batch.push((key, value));
        bar.set_position(done.keys);
    }

    done.put(map, &mut batch).await?;
    bar.finish_and_clear();
    check_not_removed(map).await?;
    context.output.one(&done, || match done.passed_over {
        0 => format!("{} imported", counted(done.keys, "key")),
        bound => format!(
            "{} imported, {bound} skipped that were bound to a lease",
            counted(done.keys, "key")
        ),
    })
}

fn bounded_lines(file: impl Read) -> impl Iterator<Item = io::Result<String>> {
    let mut reader = BufReader::new(file);
    std::iter::from_fn(move || {
        let mut bounded = reader.by_ref().take(LINE_BYTES_MAX as u64);
        let line = bounded.by_ref().lines().next()?;
        let too_long = || io::Error::other("the line is too long; expected one key on each");
        Some(if bounded.limit() == 0 {
            Err(too_long())
        } else {
            line
        })
    })
}

impl ImportSummary {
    async fn put(&mut self, map: &Map, batch: &mut Vec<(Bytes, Bytes)>) -> Outcome {
        let puts = batch.drain(..).map(|(key, value)| map.put(key, value));
        let positions = try_join_all(puts).await.map_err(|error| match error {
            // The stamp is that of one key.
            UpdateError::Unknown { why, .. } => Failure::new(
                FailureKind::Unknown,
                format!(
                    "stopped after at least {} keys: {why}; repeat the import, which is safe",
                    self.keys
                ),
            ),
            error => error.into(),
        })?;

        self.keys += positions.len() as u64;
        self.position = positions
            .iter()
            .map(|position| position.0)
            .max()
            .max(self.position);
        Ok(())
    }
}
