//! Requests to several layout servers at once.
//!
//! All are asked at the same time. The call returns as soon as the answers determine the outcome.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, CallError, Network, Peer, net};
use milonga_wire::{
    ClusterId, DecidedLayout, Layout, LayoutReply, LayoutRequest, Reply, Request, RequestTarget,
    ServerKind, Term,
};

/// Maximum changes of the layout servers that one search for a layout follows.
const HOPS_MAX: usize = 4;

#[derive(Debug, Eq, PartialEq)]
pub(crate) enum ConfirmOutcome {
    /// A majority has accepted no layout of a later term, and will not for the duration of the
    /// lease, if one was asked for and given.
    Confirmed { is_leased: bool },
    /// A layout of a later term is decided.
    Newer(Box<DecidedLayout>),
    /// Too few confirmed.
    Unconfirmed,
}

/// Outcome of the search for a layout that justifies a skipped term.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum SkipOutcome {
    /// A layout of that term or a later one is decided.
    Shown,
    /// A majority of the layout servers answered, and none knows such a layout.
    Denied,
    /// Too few answered.
    Unanswered,
}

impl SkipOutcome {
    fn without_layout(answered: usize, asked: usize) -> Self {
        if answered * 2 > asked {
            Self::Denied
        } else {
            Self::Unanswered
        }
    }
}

/// Calls layout servers.
#[derive(Clone)]
pub(crate) struct LayoutClient {
    pub(crate) net: Arc<dyn Network>,
    pub(crate) cluster: ClusterId,
    pub(crate) within: Duration,
}

impl LayoutClient {
    /// Asks all layout servers of `layout` to confirm that its term is still the newest, and for a
    /// `lease` unless that is 0.
    pub(crate) async fn confirm(&self, layout: &Layout, lease: Duration) -> ConfirmOutcome {
        let request = match lease.as_millis() as u32 {
            0 => LayoutRequest::Confirm,
            ms => LayoutRequest::Lease { ms },
        };
        let term = layout.term;
        let peers = peers_of(layout);
        let servers = peers.iter().zip(&layout.layout_servers);
        let calls = servers.map(|(peer, server)| -> BoxFuture<'_, _> {
            let to = Some(RequestTarget::listed(server));
            let called = self.call(peer, to, term, request.clone());
            Box::pin(async move {
                let reply = called.await.ok()?.reply;
                // The term of another history would end this one, and many to come (HISTORY-1).
                if let Err(refusal) = &reply
                    && refusal.layout_after(term).is_some()
                    && !self.holds(peer, layout).await
                {
                    return None;
                }
                Some(reply)
            })
        });

        let mut confirmed = 0;
        let mut leased = 0;
        let mut pending = peers.len();
        let mut outcome = ConfirmOutcome::Unconfirmed;
        net::run_until(calls.collect(), |answer| {
            pending -= 1;
            match answer {
                Some(Ok(Reply::Layout(LayoutReply::Confirmed { term: of }))) if of == term => {
                    confirmed += 1;
                }
                Some(Ok(Reply::Layout(LayoutReply::Leased { term: of }))) if of == term => {
                    confirmed += 1;
                    leased += 1;
                }
                // A layout that is accepted and undecided counts as no answer: a control client
                // will finish it.
                Some(Err(refusal)) => {
                    if let Some(newest) = refusal.layout_after(term) {
                        outcome = ConfirmOutcome::Newer(newest.clone().into());
                        return true;
                    }
                }
                Some(Ok(_)) | None => {}
            }
            if confirmed >= layout.majority() {
                let is_leased = leased >= layout.majority();
                outcome = ConfirmOutcome::Confirmed { is_leased };
                return true;
            }
            confirmed + pending < layout.majority()
        })
        .await;
        outcome
    }

    /// True if `layout` is in the history of the layout server `peer`.
    async fn holds(&self, peer: &Peer, layout: &Layout) -> bool {
        let answer = self.call(peer, None, layout.term, LayoutRequest::At).await;
        matches!(answer.map(|response| response.reply), Ok(Ok(Reply::Layout(LayoutReply::At { decided: Some(held) }))) if held.layout == *layout)
    }

    /// Searches `peers`, and the layout servers that their answers name, for a decided layout of
    /// `term` or later.
    pub(crate) async fn find_layout(&self, mut peers: Vec<Peer>, term: Term) -> SkipOutcome {
        for _ in 0..HOPS_MAX {
            let (answered, newest) = self.fetch_newest(&peers, term).await;
            let Some(newest) = newest else {
                return SkipOutcome::without_layout(answered, peers.len());
            };
            if newest.layout.term >= term {
                return SkipOutcome::Shown;
            }
            let next = peers_of(&newest.layout);
            let asked = |peer: &Peer| peers.iter().any(|asked| asked.address == peer.address);
            if next.iter().all(asked) {
                return SkipOutcome::without_layout(answered, peers.len());
            }
            peers = next;
        }
        SkipOutcome::Unanswered
    }

    /// Returns the number of `peers` that answered and the newest layout known to them. Stops at
    /// the first layout of `enough` or later.
    async fn fetch_newest(
        &self,
        peers: &[Peer],
        enough: Term,
    ) -> (usize, Option<Box<DecidedLayout>>) {
        let calls = peers
            .iter()
            .map(|peer| self.call(peer, None, enough, LayoutRequest::Newest));
        let mut answered = 0;
        let mut newest: Option<Box<DecidedLayout>> = None;
        let term = |decided: &Option<Box<DecidedLayout>>| decided.as_ref().map(|d| d.layout.term);
        net::run_until(calls.collect(), |answer| {
            if let Ok(response) = answer
                && let Ok(Reply::Layout(LayoutReply::Newest { decided, .. })) = response.reply
            {
                answered += 1;
                if term(&decided) > term(&newest) {
                    newest = decided;
                }
            }
            term(&newest) >= Some(enough)
        })
        .await;
        (answered, newest)
    }

    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        to: Option<RequestTarget>,
        term: Term,
        request: LayoutRequest,
    ) -> BoxFuture<'a, Result<net::NetworkResponse, CallError>> {
        let request = Request::Layout(request);
        let request = net::NetworkRequest::new(self.cluster, to, term, request);
        self.net.call(peer, request, self.within)
    }
}

/// Addresses and names of the layout servers of `layout`.
pub(crate) fn peers_of(layout: &Layout) -> Vec<Peer> {
    layout
        .layout_servers
        .iter()
        .map(|server| Peer::listed(server, ServerKind::Layout))
        .collect()
}
