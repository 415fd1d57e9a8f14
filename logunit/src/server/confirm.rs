//! Confirmations by layout servers: for a seal that skips terms, a decided layout of the previous
//! term (U2); for the first seal after a start, the unit's progress before it (U13); for a reset,
//! the newest layout that the unit's own layout servers know, which must not list the unit (U12).
//!
//! One seal can take a removed unit over several terms. Without the confirmation, a seal of the
//! largest term would disable the unit permanently, and a reset could rely on the layout of another
//! cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::net::{self, NetworkRequest, Peer};
use milonga_wire::{
    Address, Identity, Layout, LayoutReply, LayoutRequest, Refusal, Reply, Request as WireRequest,
    RequestTarget, ServerKind, Term, UnitRequest,
};

use super::UnitService;
use super::pending::DirectRequest;

/// Timeout for one layout server.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Generations of layout servers that are followed, each named by the one before.
const SETS_MAX: usize = 4;

impl UnitService {
    pub(super) async fn run_confirmations(self: Arc<Self>) {
        loop {
            self.confirmations.work.notified().await;
            let direct = std::mem::take(&mut *self.confirmations.direct.lock());
            let (checks, resets): (Vec<_>, Vec<_>) = direct
                .into_iter()
                .partition(|it| matches!(it.request, UnitRequest::CheckDirectory { .. }));
            let waiting = std::mem::take(&mut *self.confirmations.waiting.lock());

            if !waiting.is_empty() || !checks.is_empty() {
                self.check_progress().await;
            }
            for check in checks {
                self.serve_direct(check);
            }

            let enough = waiting
                .iter()
                .map(|(_, least)| *least)
                .chain(resets.iter().map(|reset| reset.term))
                .max();
            let Some(enough) = enough else { continue };

            let newest = if enough > Term::GENESIS || !resets.is_empty() {
                self.newest_layout(enough).await
            } else {
                None
            };

            for reset in resets {
                self.reset_unless_listed(reset, newest.as_ref());
            }
            for (mut seal, least) in waiting {
                let is_known = newest.as_ref().is_some_and(|newest| newest.term >= least);
                if least == Term::GENESIS || is_known {
                    seal.asked.confirmed = true;
                    self.enqueue(seal);
                } else {
                    let asked = seal.asked.term;
                    let current = self.status.lock().term;
                    let refusal = Refusal::TermJump { asked, current };
                    seal.respond.send(Err(refusal));
                }
            }
        }
    }

    /// Performs `reset` if `newest`, the newest layout of the unit's own layout servers, is of its
    /// term or later and does not list this unit.
    fn reset_unless_listed(&self, reset: DirectRequest, newest: Option<&Layout>) {
        let identity = reset.recipient.identity;
        let lists = |layout: &&Layout| {
            let mut listed = layout.units.iter().chain(&layout.spares);
            listed.any(|unit| unit.identity == identity)
        };
        if let Some(layout) = newest.filter(lists) {
            let term = layout.term;
            return reset.respond.send(Err(Refusal::InUse { term }));
        }

        if newest.is_none_or(|layout| layout.term < reset.term) {
            let term = reset.term;
            return reset.respond.send(Err(Refusal::Unconfirmed { term }));
        }
        self.serve_direct(reset);
    }

    /// The newest decided layout known to the configured layout servers and their successors. Stops
    /// at the first one of the term `enough` or later.
    pub(super) async fn newest_layout(&self, enough: Term) -> Option<Layout> {
        let mut asked: BTreeSet<Address> = self.config.layout_servers.iter().cloned().collect();
        let mut to_ask = self.config.layout_servers.clone();
        let mut newest: Option<Layout> = None;
        for _ in 0..SETS_MAX {
            let is_enough = |known| known >= Some(enough);
            let found = self.fetch_newest_of(&to_ask, is_enough).await;
            let Some(found) = found.filter(|found| Some(found.term) > term_of(newest.as_ref()))
            else {
                break;
            };
            to_ask = addresses_of(&found);
            to_ask.retain(|address| asked.insert(address.clone()));
            newest = Some(found);
            if is_enough(term_of(newest.as_ref())) || to_ask.is_empty() {
                break;
            }
        }

        if let Some(newest) = &newest {
            *self.voters.lock() = addresses_of(newest);
        }
        newest
    }

    /// The newest decided layout known to `servers`. Stops once `is_enough` returns true, which
    /// gets the newest term after each answer.
    pub(super) async fn fetch_newest_of(
        &self,
        servers: &[Address],
        mut is_enough: impl FnMut(Option<Term>) -> bool,
    ) -> Option<Layout> {
        let mut newest: Option<Layout> = None;
        self.ask_until(servers, &LayoutRequest::Newest, |reply| {
            if let Some(LayoutReply::Newest {
                decided: Some(decided),
                ..
            }) = reply
                && decided.layout.cluster == self.cluster
                && Some(decided.layout.term) > term_of(newest.as_ref())
            {
                newest = Some(decided.layout);
            }
            is_enough(term_of(newest.as_ref()))
        })
        .await;
        newest
    }

    /// Asks all `servers` at once, until `is_enough` returns true or all have answered. A refusal
    /// counts as an answer without a reply.
    pub(super) async fn ask_until(
        &self,
        servers: &[Address],
        request: &LayoutRequest,
        mut is_enough: impl FnMut(Option<LayoutReply>) -> bool,
    ) {
        let calls = servers
            .iter()
            .map(|address| Box::pin(self.ask(address, request)) as BoxFuture<'_, _>);
        net::run_until(calls.collect(), |answer: Option<_>| {
            answer.is_some_and(&mut is_enough)
        })
        .await;
    }

    /// The answer of `address`: `None` for silence, `Some(None)` for a refusal.
    async fn ask(&self, address: &Address, request: &LayoutRequest) -> Option<Option<LayoutReply>> {
        let request = WireRequest::Layout(request.clone());
        Some(
            match self.call_layout_server(address, None, request).await? {
                Ok(Reply::Layout(reply)) => Some(reply),
                Ok(_) | Err(_) => None,
            },
        )
    }

    /// Identity of the layout server at `address`.
    pub(super) async fn identity_at(&self, address: &Address) -> Option<Identity> {
        match self
            .call_layout_server(address, None, WireRequest::Describe)
            .await?
        {
            Ok(Reply::Described(described)) => Some(described.identity),
            Ok(_) | Err(_) => None,
        }
    }

    pub(super) async fn call_layout_server(
        &self,
        address: &Address,
        to: Option<RequestTarget>,
        request: WireRequest,
    ) -> Option<Result<Reply, Refusal>> {
        let peer = Peer::at(address.clone(), Some(ServerKind::Layout));
        let request = NetworkRequest::new(self.cluster, to, Term::GENESIS, request);
        let response = self.net.call(&peer, request, CALL_TIMEOUT).await.ok()?;
        Some(response.reply)
    }
}

fn term_of(layout: Option<&Layout>) -> Option<Term> {
    layout.map(|layout| layout.term)
}

/// Addresses of the layout servers of `layout`.
pub(super) fn addresses_of(layout: &Layout) -> Vec<Address> {
    layout
        .layout_servers
        .iter()
        .map(|server| server.address.clone())
        .collect()
}
