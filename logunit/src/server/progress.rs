//! The unit's progress, reported to the layout servers and requested by the next incarnation (U13).
//!
//! ```text
//! commit ─▶ reported at once, then at most once a second ─▶ layout servers keep it
//! start  ─▶ first seal: a majority is asked ─▶ compared with the directory
//! ```
//! Nothing waits for the reports. The last second before a crash may be missing in them, so a busy
//! unit reports an end ahead of its own, and corrects that when it is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::net::{BoxFuture, run_until};
use milonga_wire::{
    Address, HealthReport, Identity, Layout, LayoutReply, LayoutRequest, Refusal, Reply, Request,
    RequestTarget, ServerEntry, Term, UnitProgress,
};

use super::{UnitService, UnitStatus};

/// Shortest interval between two reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A busy unit reports this many positions ahead, or this many times the positions taken since its
/// last report: it may reach them before the layout servers save the next report.
const AHEAD_MIN: u64 = 1 << 16;
const AHEAD_TIMES: u64 = 64;

impl UnitService {
    /// Reports progress after commits. The first report waits for the comparison with the layout
    /// servers' knowledge, which would otherwise be replaced by it.
    pub(super) async fn run_reports(self: Arc<Self>) {
        let mut reported = self.status.lock().end;
        loop {
            self.progressed.notified().await;
            let end = self.status.lock().end;
            let taken = end.0.saturating_sub(reported.0);
            if self.check_progress().await {
                self.report_progress(AHEAD_MIN.max(AHEAD_TIMES * taken))
                    .await;
            }
            reported = end;

            self.clock.sleep(REPORT_EVERY).await;
            let next = self
                .clock
                .within(Duration::ZERO, self.progressed.notified());
            if next.await.is_ok() {
                self.progressed.notify_one();
            } else if self.check_progress().await {
                self.report_progress(0).await;
            }
        }
    }

    /// Reports the unit's progress, with an end `ahead` of the real one.
    pub(super) async fn report_progress(&self, ahead: u64) {
        let UnitStatus {
            mut progress,
            lacks,
            ..
        } = *self.status.lock();
        if lacks {
            return;
        }

        let servers = self.layout_servers().await;
        // This may follow the final report, and then no other would correct it.
        let is_drained = {
            let queue = self.queue.lock();
            queue.draining && queue.is_idle()
        };
        if !is_drained {
            progress.end.0 = progress.end.0.saturating_add(ahead);
        }

        let report = LayoutRequest::Report(HealthReport::Progress(progress));
        self.ask_until(&servers, &report, |_| false).await;
    }

    /// Compares the directory with the progress that a majority of the layout servers knows, once
    /// per start (U13). Returns true if that is done.
    pub(super) async fn check_progress(&self) -> bool {
        if self.with_core(&self.turn.lock().await, |core| core.unit.is_checked()) {
            return true;
        }

        let unit = self.status.lock().recipient.identity;
        let latest = match self.fetch_deciding_layout().await {
            (_, Some(layout)) => self.fetch_progress(unit, &layout).await,
            // A cluster without a layout has had no records.
            (has_majority, None) => has_majority.then_some(None),
        };
        let Some(latest) = latest else {
            return false;
        };

        self.with_busy_core(&self.turn.lock().await, |core| {
            if core.unit.identity() != unit {
                return false;
            }
            let checked = core.unit.check_progress(&mut *core.storage, latest);
            if let Err(why) = &checked {
                let server = &self.config.name;
                tracing::error!(%server, %why, "cannot record that the directory is outdated");
            }
            checked.is_ok()
        })
    }

    /// The latest progress of `unit` known to a majority of the layout servers of `layout`; `None`
    /// if fewer answer. They count by identity, since a wiped one knows nothing, and may have
    /// moved.
    async fn fetch_progress(
        &self,
        unit: Identity,
        layout: &Layout,
    ) -> Option<Option<UnitProgress>> {
        let voters = &layout.layout_servers;
        let configured = self
            .config
            .layout_servers
            .iter()
            .chain(&self.config.possible_layout_servers);
        let addresses: BTreeSet<&Address> = configured
            .chain(voters.iter().map(|it| &it.address))
            .collect();

        let calls = addresses.into_iter().map(|address| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let listed = voters.iter().find(|it| it.address == *address);
                if let Some(voter) = listed
                    && let Ok(progress) = self.ask_progress(unit, voter, address).await?
                {
                    return Some((voter.identity, progress));
                }

                let identity = self.identity_at(address).await?;
                let voter = voters.iter().find(|it| it.identity == identity)?;
                Some((
                    identity,
                    self.ask_progress(unit, voter, address).await?.ok()?,
                ))
            })
        });
        let mut answers = BTreeMap::new();
        run_until(calls.collect(), |answer| {
            answers.extend(answer);
            answers.len() >= layout.majority()
        })
        .await;

        (answers.len() >= layout.majority())
            .then(|| answers.into_values().flatten().max_by_key(|it| it.batch))
    }

    /// The answer of `voter` at `address`, or `None` for silence.
    async fn ask_progress(
        &self,
        unit: Identity,
        voter: &ServerEntry,
        address: &Address,
    ) -> Option<Result<Option<UnitProgress>, Refusal>> {
        let request = Request::Layout(LayoutRequest::Progress { unit });
        match self
            .call_layout_server(address, Some(RequestTarget::listed(voter)), request)
            .await?
        {
            Ok(Reply::Layout(LayoutReply::Progress(progress))) => Some(Ok(progress)),
            Ok(_) => None,
            Err(refusal) => Some(Err(refusal)),
        }
    }

    /// True if a majority of the configured layout servers has answered, and the newest layout that
    /// they know. That may name others.
    async fn fetch_deciding_layout(&self) -> (bool, Option<Layout>) {
        let configured = &self.config.layout_servers;
        let mut answers = 0;
        let is_majority = |_| {
            answers += 1;
            2 * answers > configured.len()
        };

        let newest = self.fetch_newest_of(configured, is_majority).await;
        (
            2 * answers > configured.len() || configured.is_empty(),
            newest,
        )
    }

    /// The layout servers of the newest known layout, else the configured ones.
    async fn layout_servers(&self) -> Vec<Address> {
        let known = self.voters.lock().clone();
        if !known.is_empty() {
            return known;
        }
        // Successors of the configured layout servers lead to the current ones.
        self.newest_layout(Term(u64::MAX)).await;
        let known = self.voters.lock().clone();
        if known.is_empty() {
            self.config.layout_servers.clone()
        } else {
            known
        }
    }
}
