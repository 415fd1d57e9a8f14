//! Publishes outcomes for the replicas that cannot decide them: those of this process's own
//! transactions, and those that other writers have left unpublished (X4).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use milonga_host::{BoxFuture, Host};
use milonga_wire::{Position, SpaceClass, StreamId};
use tokio::sync::oneshot;

use crate::objects::{Objects, WeakObjects};
use crate::replay::player::{WRITER_TIMEOUT, append_decisions};
use crate::replay::state::DecisionList;
use crate::transaction::shared_outcomes;

/// Shortest pause between two appends of outcomes in the background.
const PUBLISH_PAUSE: Duration = Duration::from_millis(50);

impl Objects {
    /// Publishes transaction outcomes that their writers failed to publish. Replicas that cannot
    /// decide them would wait forever (X4).
    pub(crate) fn publish_missing_decisions(&self) {
        if !self.log().caller().may_write_all() {
            return self.replay_state().forget_unloaded_outcomes();
        }

        if self.publishing().is_publishing {
            return;
        }

        let missing = self.replay_state().unpublished(None, Position(u64::MAX));
        if missing.is_empty() {
            return;
        }
        if std::mem::replace(&mut self.publishing().is_publishing, true) {
            return;
        }

        let open = missing.into_iter().map(|(_, decision)| decision.of);
        let publishing = publish_later(self.downgrade(), self.log().host().clone(), open.collect());
        self.log().host().tasks.spawn(publishing);
    }

    /// Publishes the outcomes of transactions, once: their streams may no longer be replayed here.
    /// After a failure, other replicas decide them again.
    pub(crate) async fn publish(&self, decisions: DecisionList) {
        let positions: Vec<_> = decisions.iter().map(|(_, decision)| decision.of).collect();
        if let Err(error) = append_decisions(self.log(), decisions).await {
            return tracing::debug!(%error, "could not publish decisions");
        }

        let mut state = self.replay_state();
        for of in positions {
            state.note_published(of);
        }
    }

    /// Publishes a commit in the background: at once after a quiet time, and otherwise in one
    /// record with those of the next one or two [`PUBLISH_PAUSE`]s.
    pub(crate) fn publish_soon(&self, of: Position, streams: Vec<StreamId>) {
        match &mut self.publishing().own_commits {
            Some(waiting) => return waiting.push((of, streams)),
            idle @ None => *idle = Some(vec![]),
        }

        let objects = self.clone();
        let mut commits = vec![(of, streams)];
        self.log().host().tasks.spawn(async move {
            while !commits.is_empty() {
                objects.publish_commits(&commits).await;
                objects.pause_publishing().await;

                let waiting = &mut objects.publishing().own_commits;
                commits = waiting.take().unwrap_or_default();
                *waiting = (!commits.is_empty()).then(Vec::new);
            }
        });
    }

    /// Pauses, and then waits as long again for the next transaction. In the round of its append,
    /// the outcomes cost no sync and no datagram.
    async fn pause_publishing(&self) {
        let clock = &self.log().host().clock;
        clock.sleep(PUBLISH_PAUSE).await;

        let (next_append, begun) = oneshot::channel();
        {
            let mut progress = self.publishing();
            if progress.own_commits.as_ref().is_none_or(Vec::is_empty) {
                return;
            }
            progress.next_append = Some(next_append);
        }
        let _ = clock.within(PUBLISH_PAUSE, begun).await;
    }

    /// Lets the outcomes that are due leave with a transaction that is about to be appended.
    pub(super) fn publish_with_next_append(&self) {
        if let Some(waiting) = self.publishing().next_append.take() {
            let _ = waiting.send(());
        }
    }

    /// Like [`Objects::publish`], in shared records.
    async fn publish_commits(&self, commits: &[(Position, Vec<StreamId>)]) {
        let log = self.log_for(SpaceClass::Reserve);
        let appends = shared_outcomes::pack(commits)
            .into_iter()
            .map(|(record, streams)| async move { log.append_to(record, &streams).await });
        if let Some(error) = join_all(appends).await.into_iter().find_map(Result::err) {
            return tracing::debug!(%error, "could not publish commits");
        }

        let mut state = self.replay_state();
        for (of, _) in commits {
            state.note_published(*of);
        }
    }
}

/// Publishes the outcomes of transactions in `positions` that are still missing after a while.
fn publish_later(
    objects: WeakObjects,
    host: Host,
    positions: BTreeSet<Position>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The delay is random, so that usually only one process publishes. It ends before the
        // replicas that wait begin to load the checked objects.
        host.clock.sleep(host.random.jittered(WRITER_TIMEOUT)).await;
        let Some(objects) = objects.upgrade() else {
            return;
        };
        if objects.sync().await.is_ok() {
            let mut missing = objects.replay_state().unpublished(None, Position(u64::MAX));
            missing.retain(|(_, decision)| positions.contains(&decision.of));
            objects.publish(missing).await;
        }
        objects.publishing().is_publishing = false;
    })
}
