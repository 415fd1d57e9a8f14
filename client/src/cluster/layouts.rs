//! The newest decided layout that this client knows.
//!
//! C6: the client never returns to an older layout. It accepts a layout if a majority of that
//! layout's own servers confirm it, or if it comes with acceptances that follow from the known one.
//! A read begins at the configured servers. Their layout may name others, which are read next,
//! until a layout's own servers know nothing newer. So a client finds the cluster from any server
//! that ever was a layout server, and trusts none of them alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, CallError, join_all};
use milonga_wire::{
    Address, DecidedLayout, Layout, LayoutReply, LayoutRequest, ServerKind, Term, TermProgress,
};
use tokio::sync::Notify;

use crate::cluster::calls::{Calls, ServerFailure};

/// Changes of the layout servers that one read follows.
const HOPS_MAX: u32 = 16;

/// The answer of a majority of the layout servers.
#[derive(Clone, Debug)]
pub(crate) struct MajorityAnswer {
    /// The newest decided layout.
    pub decided: DecidedLayout,
    /// The progress of the next term at each layout server that knows `decided`.
    pub progress: Vec<TermProgress>,
}

/// The error of a read from the layout servers.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LayoutsError {
    /// Too few layout servers answered.
    #[error("{answered} of {asked} layout servers answered, {needed} are needed: {}", why.join("; "))]
    NoMajority {
        /// The number of answers.
        answered: usize,
        /// The number of servers asked.
        asked: usize,
        /// The number of answers needed.
        needed: usize,
        /// The errors of the others.
        why: Vec<String>,
    },
    /// The layout servers belong to another cluster, or a certificate expired.
    #[error("{0}")]
    Untrusted(String),
    /// The layout lists other addresses than those at which the layout servers answer.
    #[error(
        "the layout servers answer at {at}, but the layout lists other addresses; if servers were moved, run \
         `milonga cluster relocate {at} …` with the new address of each server",
        at = .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    )]
    Relocated(Vec<Address>),
    /// No layout server knows a layout.
    #[error(
        "the layout servers have no layout; if the cluster was in use, start them with their old directories, which may \
         not be mounted; if it is new, run `milonga cluster init`"
    )]
    Blank,
    /// Each layout named other layout servers than the one before.
    #[error("the layout servers changed {HOPS_MAX} times while they were read; try again")]
    Unstable,
}

/// The newest layout, shared by all operations of a client.
pub(crate) struct Layouts {
    calls: Calls,
    /// The addresses to ask before a layout is known.
    configured: Vec<Address>,
    newest: Mutex<Option<Arc<DecidedLayout>>>,
    /// Notified when a newer layout is known.
    pub(crate) adopted: Notify,
    /// Number of shared reads begun so far.
    begun: AtomicU64,
    /// The last shared read that ended: its number, and its error.
    ended: tokio::sync::Mutex<(u64, Option<LayoutsError>)>,
}

impl Layouts {
    pub(crate) fn new(calls: Calls, configured: Vec<Address>) -> Self {
        Self {
            calls,
            configured,
            newest: Mutex::new(None),
            adopted: Notify::new(),
            begun: AtomicU64::new(0),
            ended: tokio::sync::Mutex::default(),
        }
    }

    /// The newest known layout, without a request.
    pub(crate) fn known(&self) -> Option<Arc<DecidedLayout>> {
        self.newest.lock().clone()
    }

    /// Adopts a layout that came with a refusal, if its proof follows from the known layout.
    pub(crate) fn offer(&self, decided: &DecidedLayout) {
        if self
            .known()
            .is_some_and(|known| decided.check(&known.layout).is_ok())
        {
            self.adopt(decided.clone());
        }
    }

    /// Like [`Layouts::read`], for many callers at once. Callers that arrive during a read share
    /// the next, since the running one may have missed the change that they need.
    pub(crate) async fn refresh(&self) -> Result<(), LayoutsError> {
        let before = self.begun.load(Ordering::Relaxed);
        let mut ended = self.ended.lock().await;
        if ended.0 <= before {
            let number = self.begun.fetch_add(1, Ordering::Relaxed) + 1;
            *ended = (number, self.read().await.err());
        }
        ended.1.clone().map_or(Ok(()), Err)
    }

    /// The error of the last [`Layouts::refresh`], if it failed.
    pub(crate) async fn last_error(&self) -> Option<LayoutsError> {
        self.ended.lock().await.1.clone()
    }

    /// Reads the layout from a majority of its servers, and keeps the newest.
    pub(crate) fn read(&self) -> BoxFuture<'_, Result<MajorityAnswer, LayoutsError>> {
        Box::pin(async move {
            let cluster = self.calls.cluster;
            // A server with no layout, or an invalid one, does not count: its disk may have been
            // wiped.
            let counts = |reply: &LayoutReply| match reply {
                LayoutReply::Newest {
                    decided: Some(decided),
                    ..
                } => decided.layout.cluster == cluster && decided.layout.validate().is_ok(),
                _ => false,
            };
            let mut asked = self.addresses();
            let mut previous = None;
            for _ in 0..HOPS_MAX {
                let (answers, failed) = self
                    .ask(&asked, Term::GENESIS, LayoutRequest::Newest, counts)
                    .await;
                let answers: Vec<(DecidedLayout, TermProgress)> = answers
                    .into_iter()
                    .filter_map(|reply| match reply {
                        LayoutReply::Newest {
                            decided: Some(decided),
                            progress,
                        } => Some((*decided, progress)),
                        _ => None,
                    })
                    .collect();
                let known = self.known().map(|known| (*known).clone());
                let newest = answers
                    .iter()
                    .map(|(decided, _)| decided)
                    .cloned()
                    .chain(known)
                    .max_by_key(|decided| decided.layout.term);
                let Some(newest) = newest else {
                    let error = failed.unwrap_or(LayoutsError::Blank);
                    return Err(self.unless_relocated(previous.as_ref(), error).await);
                };
                let own = servers_of(&newest.layout);
                if !same(&own, &asked) {
                    (asked, previous) = (own, Some(newest.layout));
                    continue;
                }
                if let Some(error) = failed {
                    return Err(self.unless_relocated(Some(&newest.layout), error).await);
                }
                let of_newest = |decided: &DecidedLayout| decided.layout.term == newest.layout.term;
                let progress = answers
                    .into_iter()
                    .filter(|(decided, _)| of_newest(decided))
                    .map(|(_, progress)| progress)
                    .collect();
                self.adopt(newest.clone());
                return Ok(MajorityAnswer {
                    decided: newest,
                    progress,
                });
            }
            Err(LayoutsError::Unstable)
        })
    }

    /// [`LayoutsError::Relocated`] if servers of `layout` answer at configured addresses that it
    /// does not list, else `error`.
    async fn unless_relocated(&self, layout: Option<&Layout>, error: LayoutsError) -> LayoutsError {
        let Some(layout) = layout else { return error };
        let listed = servers_of(layout);
        let others = self.configured.iter().filter(|one| !listed.contains(one));
        let found: Vec<Address> = join_all(others.map(|address| async move {
            let info = self
                .calls
                .describe_at(address, Some(ServerKind::Layout))
                .await
                .ok()?;
            let is_listed = layout
                .layout_servers
                .iter()
                .any(|server| server.identity == info.identity);
            is_listed.then(|| address.clone())
        }))
        .await
        .into_iter()
        .flatten()
        .collect();
        if found.is_empty() {
            return error;
        }
        LayoutsError::Relocated(found)
    }

    /// The decided layout of `term`, if a majority answers and any server still knows it.
    pub(crate) async fn decided_at(
        &self,
        term: Term,
    ) -> Result<Option<DecidedLayout>, LayoutsError> {
        if let Some(known) = self.known().filter(|known| known.layout.term == term) {
            return Ok(Some((*known).clone()));
        }
        let counts = |reply: &LayoutReply| matches!(reply, LayoutReply::At { .. });
        let asked = self.addresses();
        let (answers, failed) = self.ask(&asked, term, LayoutRequest::At, counts).await;
        if let Some(error) = failed {
            return Err(error);
        }
        let layout_in = |reply| match reply {
            LayoutReply::At { decided } => decided.map(|decided| *decided),
            _ => None,
        };
        let found = answers.into_iter().find_map(layout_in);
        if found.is_some() || self.known().is_none_or(|known| known.layout.term < term) {
            return Ok(found);
        }
        // The term was decided, so this majority has a server with an older directory (6.2b).
        let ask = |address| self.calls.layout_at(address, term, LayoutRequest::At);
        let all: Vec<_> = asked.iter().map(ask).collect();
        Ok(join_all(all)
            .await
            .into_iter()
            .flatten()
            .find_map(layout_in))
    }

    /// Keeps `decided` if it is newer than the known layout.
    pub(crate) fn adopt(&self, decided: DecidedLayout) {
        let mut newest = self.newest.lock();
        if newest
            .as_ref()
            .is_none_or(|known| known.layout.term < decided.layout.term)
        {
            self.calls.require_level(decided.layout.level);
            *newest = Some(Arc::new(decided));
            self.adopted.notify_waiters();
        }
    }

    /// The layout servers of the newest known layout, or the configured ones.
    fn addresses(&self) -> Vec<Address> {
        match self.known() {
            Some(decided) => servers_of(&decided.layout),
            None => self.configured.clone(),
        }
    }

    /// The answers of a majority of `addresses`. If there are too few, the error says why.
    async fn ask(
        &self,
        addresses: &[Address],
        term: Term,
        request: LayoutRequest,
        counts: impl Fn(&LayoutReply) -> bool,
    ) -> (Vec<LayoutReply>, Option<LayoutsError>) {
        let asked = addresses.len();
        let needed = asked / 2 + 1;
        let mut running: FuturesUnordered<_> = addresses
            .iter()
            .map(|address| {
                let calls = self.calls.clone();
                let request = request.clone();
                async move { (calls.layout_at(address, term, request).await, address) }
            })
            .collect();
        let mut answers = vec![];
        let mut why = vec![];
        let mut blank = 0;
        let mut untrusted = 0;
        while let Some((answer, address)) = running.next().await {
            match answer {
                Ok(reply) if counts(&reply) => answers.push(reply),
                Ok(_) => {
                    blank += 1;
                    why.push(format!("{address} knows no layout"));
                }
                Err(failure) => {
                    let is_untrusted =
                        matches!(&failure, ServerFailure::Call(CallError::Untrusted { .. }));
                    untrusted += usize::from(is_untrusted);
                    why.push(failure.to_string());
                }
            }
            if answers.len() >= needed {
                return (answers, None);
            }
        }
        if blank >= needed && answers.is_empty() {
            return (answers, Some(LayoutsError::Blank));
        }
        if asked > 0 && untrusted == asked {
            return (answers, Some(LayoutsError::Untrusted(why.swap_remove(0))));
        }
        let answered = answers.len();
        let error = LayoutsError::NoMajority {
            answered,
            asked,
            needed,
            why,
        };
        (answers, Some(error))
    }
}

fn servers_of(layout: &Layout) -> Vec<Address> {
    layout
        .layout_servers
        .iter()
        .map(|server| server.address.clone())
        .collect()
}

/// Checks whether both lists name the same servers, in any order.
fn same(one: &[Address], other: &[Address]) -> bool {
    one.len() == other.len() && one.iter().all(|address| other.contains(address))
}

#[cfg(test)]
mod tests;
