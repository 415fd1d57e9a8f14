//! Comparisons of histories of layouts (6.11).
//!
//! A layout server that starts from an old copy of its directory may be a majority of the layout in
//! that copy. It then decides terms a second time, so a higher term alone proves nothing.
//!
//! ```text
//! term           0    1    2    3
//! the cluster    a ── b ── c           the copy was made in term 0
//! the copy       └─── x ── y ── z      z has a higher term than c, and does not continue it
//! ```
//!
//! - HISTORY-1 A client or sequencer follows a later layout only if that continues its own, and
//!   answers of different histories never form one majority.
//!
//! Source: Ongaro and Ousterhout, *Raft*, "Log replication" (the Log Matching property).

use milonga_wire::{
    Address, DecidedLayout, Layout, LayoutReply, LayoutRequest, Term, TermProgress,
};

use crate::cluster::calls::{Calls, ServerFailure, unexpected};

/// The newest layout of one layout server or machine.
#[derive(Clone, Debug)]
pub(crate) struct NewestAnswer {
    pub address: Address,
    pub decided: DecidedLayout,
    pub progress: TermProgress,
}

impl NewestAnswer {
    /// Asks the server at `address`. `None` if it has no layout, or an invalid one: its disk may
    /// have been wiped.
    pub(crate) async fn fetch(
        calls: &Calls,
        address: &Address,
    ) -> Result<Option<Self>, ServerFailure> {
        let reply = calls.layout_at(address, Term::GENESIS, LayoutRequest::Newest);
        let LayoutReply::Newest { decided, progress } = reply.await? else {
            return Err(unexpected(address));
        };

        let valid =
            decided.filter(|it| it.layout.cluster == calls.cluster && it.layout.validate().is_ok());
        Ok(valid.map(|decided| Self {
            address: address.clone(),
            decided: *decided,
            progress,
        }))
    }

    pub(crate) fn term(&self) -> Term {
        self.decided.layout.term
    }

    /// Tells whether its history has `earlier`, which must not be of a later term. `None` if that
    /// takes a request, and it fails.
    pub(crate) async fn continues(&self, calls: &Calls, earlier: &Layout) -> Option<bool> {
        let own = &self.decided.layout;
        if own.term == earlier.term {
            return Some(own == earlier);
        }
        if own.term == earlier.term.next() && own.previous.is_some() {
            return Some(own.check_follows(earlier).is_ok());
        }

        // A machine keeps no earlier layouts, but its layout server does if it votes.
        let mut voters = own.layout_servers.iter().map(|it| &it.address);
        let voter = voters.find(|it| it.without_path() == self.address);
        holds(calls, voter.unwrap_or(&self.address), earlier).await
    }

    /// Tells whether the later of the two answers continues the other. `None` if that is unknown.
    pub(crate) async fn shares_history(&self, calls: &Calls, other: &Self) -> Option<bool> {
        let (earlier, later) = if self.term() < other.term() {
            (self, other)
        } else {
            (other, self)
        };
        later.continues(calls, &earlier.decided.layout).await
    }
}

/// The layout that the server at `address` knows as decided for `term`.
pub(crate) async fn fetch_layout(
    calls: &Calls,
    address: &Address,
    term: Term,
) -> Result<Option<DecidedLayout>, ServerFailure> {
    match calls.layout_at(address, term, LayoutRequest::At).await? {
        LayoutReply::At { decided } => Ok(decided.map(|decided| *decided)),
        _ => Err(unexpected(address)),
    }
}

/// Tells whether the server at `address` has `layout`, or another one of that term. `None` if it
/// has neither, or does not answer.
pub(crate) async fn holds(calls: &Calls, address: &Address, layout: &Layout) -> Option<bool> {
    let held = fetch_layout(calls, address, layout.term).await.ok()??;
    Some(held.layout == *layout)
}

/// True if the server at `address` has the history that leads to `decided`. It need not have learnt
/// that last decision.
pub(crate) async fn leads_to(calls: &Calls, address: &Address, decided: &DecidedLayout) -> bool {
    if let Some(is_held) = holds(calls, address, &decided.layout).await {
        return is_held;
    }

    let before = Term(decided.layout.term.0.saturating_sub(1));
    let held = fetch_layout(calls, address, before).await;
    matches!(held, Ok(Some(previous)) if decided.check(&previous.layout).is_ok())
}

/// Answers, grouped by history. Each group begins with its newest layout.
#[derive(Default)]
pub(crate) struct AnswerGroups(Vec<Vec<NewestAnswer>>);

impl AnswerGroups {
    /// Adds `answer` to the first group that it agrees with, and returns the size of that.
    pub(crate) async fn add(&mut self, calls: &Calls, answer: NewestAnswer) -> usize {
        for group in &mut self.0 {
            if answer.shares_history(calls, &group[0]).await == Some(true) {
                let newer = group.partition_point(|it| it.term() >= answer.term());
                group.insert(newer, answer);
                return group.len();
            }
        }

        self.0.push(vec![answer]);
        1
    }

    /// The largest group, and all other answers. Among equals, the layout with more layout servers
    /// wins: a single one can make any number of terms.
    pub(crate) fn split_largest(mut self) -> (Vec<NewestAnswer>, Vec<NewestAnswer>) {
        self.0.sort_by_key(|group| {
            (
                group.len(),
                group[0].decided.layout.majority(),
                group[0].term(),
            )
        });
        (self.0.pop().unwrap_or_default(), self.0.concat())
    }
}
