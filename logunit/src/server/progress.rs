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
    Address, HealthReport, Identity, Layout, LayoutReply, LayoutRequest, Term, UnitProgress,
};

use super::confirm::addresses_of;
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
        progress.end.0 = progress.end.0.saturating_add(ahead);
        let servers = self.layout_servers().await;
        let report = LayoutRequest::Report(HealthReport::Progress(progress));
        self.ask_until(&servers, &report, |_| false).await;
    }

    /// Compares the directory with the progress that a majority of the layout servers knows, once
    /// per start (U13). Returns true if that is done.
    pub(super) async fn check_progress(&self) -> bool {
        let core = self.core.lock().await;
        if self.with_core(core, |core| core.unit.is_checked()) {
            return true;
        }

        let unit = self.status.lock().recipient.identity;
        let (servers, layout) = self.fetch_deciding_servers().await;
        let elsewhere = async { self.fetch_progress_elsewhere(unit, layout.as_ref()?).await };
        let latest = tokio::select! {
            biased;
            Some(latest) = self.fetch_progress(unit, &servers) => latest,
            Some(latest) = elsewhere => latest,
            else => return false,
        };

        let core = self.core.lock().await;
        self.with_busy_core(core, |core| {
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

    /// The latest progress of `unit` known to a majority of `servers`; `None` if fewer answer.
    async fn fetch_progress(
        &self,
        unit: Identity,
        servers: &[Address],
    ) -> Option<Option<UnitProgress>> {
        let mut answers = 0;
        let mut latest = None::<UnitProgress>;
        let request = LayoutRequest::Progress { unit };
        self.ask_until(servers, &request, |reply| {
            if let Some(LayoutReply::Progress(progress)) = reply
                && progress.map(|progress| progress.batch) > latest.map(|latest| latest.batch)
            {
                latest = progress;
            }
            answers += 1;
            2 * answers > servers.len()
        })
        .await;
        (2 * answers > servers.len() || servers.is_empty()).then_some(latest)
    }

    /// Like [`Self::fetch_progress`], if layout servers of `layout` have moved to configured
    /// addresses. They are recognised by their identities, and each counts once.
    async fn fetch_progress_elsewhere(
        &self,
        unit: Identity,
        layout: &Layout,
    ) -> Option<Option<UnitProgress>> {
        let listed = addresses_of(layout);
        let configured = self
            .config
            .layout_servers
            .iter()
            .chain(&self.config.possible_layout_servers);
        let all: BTreeSet<&Address> = configured.chain(&listed).collect();
        if all.len() == listed.len() {
            return None;
        }

        let calls = all.into_iter().map(|address| -> BoxFuture<'_, _> {
            Box::pin(async move {
                let identity = self.identity_at(address).await?;
                layout
                    .layout_servers
                    .iter()
                    .find(|it| it.identity == identity)?;
                Some((
                    identity,
                    self.fetch_progress(unit, std::slice::from_ref(address))
                        .await?,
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

    /// The layout servers of the newest layout known to a majority of the configured ones, which
    /// may have been replaced; and that layout.
    async fn fetch_deciding_servers(&self) -> (Vec<Address>, Option<Layout>) {
        let configured = &self.config.layout_servers;
        let mut answers = 0;
        let is_majority = |_| {
            answers += 1;
            2 * answers > configured.len()
        };
        let newest = self.fetch_newest_of(configured, is_majority).await;
        let addresses = newest.as_ref().map(addresses_of);
        (addresses.unwrap_or_else(|| configured.clone()), newest)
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
