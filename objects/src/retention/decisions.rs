//! Decisions that must be published before an object is removed: R4 keeps only named objects.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use milonga_client::EntryKind;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId};

use super::needs::CONCURRENCY;
use super::{RetentionError, RetentionPolicy};
use crate::codec::{ObjectRecord, TransactionDecision};
use crate::error::{DecideError, PlayError};
use crate::replay::player::append_decision;
use crate::replay::record_feed::read_stream;

impl RetentionPolicy {
    /// Publishes the missing outcomes of transactions that checked the object `name` and wrote
    /// others, such as a fenced write of a process that was killed. Once the object is removed and
    /// trimmed, they cannot be decided, and the written objects cannot be read.
    ///
    /// Reads the records of all other objects since their newest snapshots.
    ///
    /// # Errors
    /// [`RetentionError`]. Call it again.
    pub fn decide_checks_of<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), RetentionError>> {
        Box::pin(async move {
            let Some(checked) = self.objects().look_up(name).await? else {
                return Ok(());
            };
            let mut others = self.histories().await?;
            others.retain(|it| it.object.stream != checked.stream);
            for some in others.chunks(CONCURRENCY) {
                let searches = some.iter().map(|it| {
                    let from = it.as_of().max(checked.since);
                    self.find_undecided(it.object.stream, from, checked.stream)
                });
                for (of, streams) in try_join_all(searches).await?.into_iter().flatten() {
                    if let Some(verdict) = self.objects().transaction_outcome(of).await? {
                        let decision = TransactionDecision { of, verdict };
                        let appended = append_decision(self.log(), &streams, decision).await;
                        appended.map_err(DecideError::from)?;
                    }
                }
            }
            Ok(())
        })
    }

    /// The transactions in `stream` from `from` on that depend on `checked` and have no decision,
    /// each with its streams.
    async fn find_undecided(
        &self,
        stream: StreamId,
        from: Position,
        checked: StreamId,
    ) -> Result<BTreeMap<Position, Vec<StreamId>>, PlayError> {
        let mut undecided = BTreeMap::new();
        let mut reader = read_stream(self.log(), stream, from).await?;
        while let Some(entries) = reader.next().await? {
            for entry in entries {
                let EntryKind::Data {
                    streams, payload, ..
                } = &entry.kind
                else {
                    continue;
                };
                match ObjectRecord::parse(payload) {
                    Ok(ObjectRecord::Commit(commit))
                        if commit.decided_by().iter().any(|it| it.stream == checked) =>
                    {
                        let streams = streams.iter().map(|link| link.stream);
                        undecided.insert(entry.position, streams.collect());
                    }
                    Ok(ObjectRecord::Decision(decision)) => drop(undecided.remove(&decision.of)),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        Ok(undecided)
    }
}
