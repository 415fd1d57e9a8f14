//! The newest decided layout that this client knows.
//!
//! C6: the client never returns to an older layout. It accepts a layout if a majority of that
//! layout's own servers confirm it, or if it comes with acceptances that follow from the known one.
//! A read begins at the configured servers. Their layout may name others, which are read next,
//! until a layout's own servers know nothing newer. So a client finds the cluster from any server
//! that ever was a layout server, and trusts none of them alone. If too few of the known ones
//! answer, the configured servers and the machines may name their successors. It never changes to
//! another history (HISTORY-1).

use std::collections::{BTreeMap, BTreeSet};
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
use crate::cluster::history::{AnswerGroups, NewestAnswer, fetch_layout, leads_to};

/// Changes of the layout servers that one read follows.
const HOPS_MAX: u32 = 16;
/// Earlier layouts that a client keeps once it has fetched them. The return of a unit reads 32.
const EARLIER_MAX: usize = 40;

/// The answer of a majority of the layout servers.
#[derive(Clone, Debug)]
pub(crate) struct MajorityAnswer {
    /// The newest decided layout.
    pub decided: DecidedLayout,
    /// The progress of the next term at each layout server that knows `decided`.
    pub progress: Vec<TermProgress>,
}

/// The history of a server, compared with that of this client.
#[derive(Debug)]
pub(crate) enum HistoryCheck {
    /// One continues the other, or the server has no layout.
    Same,
    /// They differ in some term. This is the server's newest layout.
    Other(Box<Layout>),
    /// A request has failed.
    Unknown,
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
    /// Most layout servers have another history than the one that this client has followed.
    #[error(
        "the layout servers have another history than this program has seen, since a server was started from an old copy \
         of its directory; see `milonga cluster status`, then restart this program"
    )]
    OtherHistory,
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
    /// Layouts before that one, which never change (HISTORY-1).
    earlier: Mutex<BTreeMap<Term, DecidedLayout>>,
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
            earlier: Mutex::default(),
            adopted: Notify::new(),
            begun: AtomicU64::new(0),
            ended: tokio::sync::Mutex::default(),
        }
    }

    /// The newest known layout, without a request.
    pub(crate) fn known(&self) -> Option<Arc<DecidedLayout>> {
        self.newest.lock().clone()
    }

    /// Adopts a layout that came with a refusal, if it names the known one as its predecessor, and
    /// its proof follows from that.
    pub(crate) fn offer(&self, decided: &DecidedLayout) {
        let follows = |known: Arc<DecidedLayout>| decided.check(&known.layout).is_ok();
        if decided.layout.previous.is_some() && self.known().is_some_and(follows) {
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

    /// Asks the layout servers to tell of a later layout than that of `term`, and adopts it. Ends
    /// once none of them is waiting any more.
    pub(crate) async fn ask_for_later(&self, term: Term) {
        let ask = |address: Address| async move {
            loop {
                let asked = (self.calls).layout_at(&address, term, LayoutRequest::AwaitLater);
                match asked.await {
                    Ok(LayoutReply::At { decided: None }) => {}
                    Ok(LayoutReply::At {
                        decided: Some(decided),
                    }) => return Some(decided),
                    Ok(_) | Err(_) => return None,
                }
            }
        };
        let mut waits: FuturesUnordered<_> = self.addresses().into_iter().map(ask).collect();
        while let Some(told) = waits.next().await {
            if let Some(decided) = told {
                self.offer(&decided);
                if !self.knows_later(term) {
                    // It does not follow the known one directly. A later read reports errors.
                    let _ = self.refresh().await;
                }
            }
        }
    }

    /// Waits until a later layout than that of `term` is known. Sends no request.
    pub(crate) async fn await_later(&self, term: Term) {
        loop {
            let adopted = self.adopted.notified();
            if self.knows_later(term) {
                return;
            }
            adopted.await;
        }
    }

    /// True if a later layout than that of `term` is known.
    pub(crate) fn knows_later(&self, term: Term) -> bool {
        self.known().is_some_and(|known| known.layout.term > term)
    }

    /// The error of the last [`Layouts::refresh`], if it failed.
    pub(crate) async fn last_error(&self) -> Option<LayoutsError> {
        self.ended.lock().await.1.clone()
    }

    /// Reads the layout from a majority of its servers, and keeps the newest.
    pub(crate) fn read(&self) -> BoxFuture<'_, Result<MajorityAnswer, LayoutsError>> {
        Box::pin(async move {
            let mut known = self.known();
            // The newest layout so far, whose servers are asked next.
            let mut reached = known.as_deref().cloned();
            for _ in 0..HOPS_MAX {
                let from = reached.as_ref().map(|it| &it.layout);
                let asked = from.map_or_else(|| self.configured.clone(), servers_of);
                let (answers, failed) = self.ask_for_newest(&asked, from).await;

                let answered = answers.first().map(|answer| answer.decided.clone());
                let Some(newest) = answered
                    .into_iter()
                    .chain(reached)
                    .max_by_key(|it| it.layout.term)
                else {
                    return Err(failed.unwrap_or(LayoutsError::Blank));
                };

                // The answers were not compared with a layout that was adopted meanwhile.
                let now = self.known();
                if now != known && now.as_ref().is_some_and(|it| it.layout != newest.layout) {
                    reached = now.as_deref().cloned();
                    known = now;
                    continue;
                }
                if !same(&servers_of(&newest.layout), &asked) {
                    reached = Some(newest);
                    continue;
                }
                if let Some(error) = failed {
                    if let Some(later) = self.find_later(&newest.layout).await {
                        reached = Some(later);
                        continue;
                    }
                    return Err(self.unless_relocated(&newest.layout, error).await);
                }

                let current = answers
                    .into_iter()
                    .filter(|it| it.term() == newest.layout.term);
                let progress = current.map(|answer| answer.progress).collect();
                self.adopt(newest.clone());
                return Ok(MajorityAnswer {
                    decided: newest,
                    progress,
                });
            }
            Err(LayoutsError::Unstable)
        })
    }

    /// A layout that continues `layout`, from any configured server or machine that is none of its
    /// layout servers. Those may have been replaced before they failed.
    async fn find_later(&self, layout: &Layout) -> Option<DecidedLayout> {
        let machines = layout.machines.members().map(|one| one.address.clone());
        let mut passed: BTreeSet<_> = servers_of(layout)
            .iter()
            .map(Address::without_path)
            .collect();
        let others = self.configured.iter().cloned().chain(machines);

        let mut running: FuturesUnordered<_> = others
            .filter(|address| passed.insert(address.without_path()))
            .map(|address| async move {
                let hint = NewestAnswer::fetch(&self.calls, &address).await.ok()??;
                if hint.term() <= layout.term {
                    return None;
                }
                // Only layout servers have the history that links the two.
                let successors = servers_of(&hint.decided.layout);
                let (answers, _) = self.ask_for_newest(&successors, Some(layout)).await;
                let newest = answers.into_iter().next()?.decided;
                (newest.layout.term > layout.term).then_some(newest)
            })
            .collect();
        while let Some(found) = running.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// [`LayoutsError::Relocated`] if servers of `layout` answer at configured addresses that it
    /// does not list, else `error`.
    async fn unless_relocated(&self, layout: &Layout, error: LayoutsError) -> LayoutsError {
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

    /// The decided layout of `term` in this client's history, if a majority answers and any server
    /// still knows it.
    pub(crate) async fn decided_at(
        &self,
        term: Term,
    ) -> Result<Option<DecidedLayout>, LayoutsError> {
        if let Some(kept) = self.earlier.lock().get(&term) {
            return Ok(Some(kept.clone()));
        }

        let is_earlier = self.known().is_some_and(|known| known.layout.term > term);
        let found = self.fetch_decided(term).await?;

        if is_earlier && let Some(found) = &found {
            self.keep_earlier(found);
        }
        Ok(found)
    }

    fn keep_earlier(&self, decided: &DecidedLayout) {
        let mut earlier = self.earlier.lock();
        earlier.insert(decided.layout.term, decided.clone());
        if earlier.len() > EARLIER_MAX {
            earlier.pop_first();
        }
    }

    async fn fetch_decided(&self, term: Term) -> Result<Option<DecidedLayout>, LayoutsError> {
        let known = self.known();
        if let Some(known) = known.as_deref().filter(|known| known.layout.term == term) {
            return Ok(Some(known.clone()));
        }
        let is_decided = known.as_ref().is_some_and(|known| known.layout.term > term);

        let asked = self.addresses();
        let mut misses = MissingAnswers::of(asked.len());
        let mut running: FuturesUnordered<_> = asked
            .iter()
            .map(|address| async move { (address, fetch_layout(&self.calls, address, term).await) })
            .collect();
        let mut found: Vec<(&Address, DecidedLayout)> = vec![];
        let mut lacking = 0;
        while let Some((address, answer)) = running.next().await {
            match answer {
                Ok(Some(decided)) => found.push((address, decided)),
                Ok(None) => lacking += 1,
                Err(failure) => misses.note_failure(&failure),
            }
            if found.len() + lacking < misses.needed() {
                continue;
            }

            let is_unanimous =
                lacking == 0 && found.windows(2).all(|it| it[0].1.layout == it[1].1.layout);
            for (address, decided) in found.drain(..) {
                match &known {
                    Some(known)
                        if !is_unanimous && !leads_to(&self.calls, address, known).await =>
                    {
                        misses.note_other_history(address);
                        lacking += 1;
                    }
                    Some(_) | None => return Ok(Some(decided)),
                }
            }
            // Otherwise this majority has a server with an older directory (6.2b).
            if !is_decided {
                return Ok(None);
            }
        }

        let answered = found.len() + lacking - misses.of_other_history;
        if answered < misses.needed() {
            return Err(misses.into_error(answered));
        }
        Ok(None)
    }

    /// Compares the history of the layout server or machine at `address` with that of `own`, a
    /// layout that this client has adopted.
    pub(crate) fn compare<'a>(
        &'a self,
        own: &'a Layout,
        address: &'a Address,
    ) -> BoxFuture<'a, HistoryCheck> {
        Box::pin(async move {
            let answer = match NewestAnswer::fetch(&self.calls, address).await {
                Ok(Some(answer)) => answer,
                Ok(None) => return HistoryCheck::Same,
                Err(_) => return HistoryCheck::Unknown,
            };

            let is_same = if answer.term() >= own.term {
                answer.continues(&self.calls, own).await
            } else {
                let then = self.decided_at(answer.term()).await.ok().flatten();
                then.map(|then| then.layout == answer.decided.layout)
            };
            match is_same {
                Some(true) => HistoryCheck::Same,
                Some(false) => HistoryCheck::Other(answer.decided.layout.into()),
                None => HistoryCheck::Unknown,
            }
        })
    }

    /// Keeps `decided` if it is newer than the known layout.
    pub(crate) fn adopt(&self, decided: DecidedLayout) {
        let mut newest = self.newest.lock();
        if newest
            .as_ref()
            .is_none_or(|known| known.layout.term < decided.layout.term)
        {
            self.calls.require_level(decided.layout.level);
            if let Some(known) = &*newest {
                self.calls
                    .stop_waiting_for_replaced(&known.layout, &decided.layout);
                // A client that has needed earlier layouts will soon need this one.
                if !self.earlier.lock().is_empty() {
                    self.keep_earlier(known);
                }
            }
            *newest = Some(Arc::new(decided));
            self.adopted.notify_waiters();
        }
    }

    /// The layout servers of the newest known layout, or the configured ones.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        match self.known() {
            Some(decided) => servers_of(&decided.layout),
            None => self.configured.clone(),
        }
    }

    /// The answers of a majority of `addresses`, newest first. They agree with each other, and
    /// later layouts than `from` continue that. If there are too few, the error says why.
    async fn ask_for_newest(
        &self,
        addresses: &[Address],
        from: Option<&Layout>,
    ) -> (Vec<NewestAnswer>, Option<LayoutsError>) {
        let calls = &self.calls;
        let mut running: FuturesUnordered<_> = addresses
            .iter()
            .map(|address| async move {
                let answer = NewestAnswer::fetch(calls, address).await;
                let continues = match (&answer, from) {
                    (Ok(Some(answer)), Some(from)) if answer.term() >= from.term => {
                        answer.continues(calls, from).await
                    }
                    _ => Some(true),
                };
                (address, answer, continues)
            })
            .collect();

        let mut groups = AnswerGroups::default();
        let mut misses = MissingAnswers::of(addresses.len());
        while let Some((address, answer, continues)) = running.next().await {
            match (answer, continues) {
                (Ok(Some(answer)), Some(true)) => {
                    if groups.add(calls, answer).await >= misses.needed() {
                        return (groups.split_largest().0, None);
                    }
                }
                (Ok(Some(_)), Some(false)) => misses.note_other_history(address),
                (Ok(Some(_)), None) => misses
                    .why
                    .push(format!("{address} did not show its history")),
                (Ok(None), _) => misses.note_blank(address),
                (Err(failure), _) => misses.note_failure(&failure),
            }
        }

        let (answers, others) = groups.split_largest();
        misses.why.extend(
            others
                .iter()
                .map(|it| format!("{} disagrees with the others", it.address)),
        );
        let error = misses.into_error(answers.len());
        (answers, Some(error))
    }
}

/// The reasons why layout servers do not count for a majority.
#[derive(Default)]
struct MissingAnswers {
    asked: usize,
    why: Vec<String>,
    blank: usize,
    untrusted: usize,
    of_other_history: usize,
}

impl MissingAnswers {
    fn of(asked: usize) -> Self {
        Self {
            asked,
            ..Self::default()
        }
    }

    fn needed(&self) -> usize {
        self.asked / 2 + 1
    }

    fn note_failure(&mut self, failure: &ServerFailure) {
        self.untrusted += usize::from(matches!(
            failure,
            ServerFailure::Call(CallError::Untrusted { .. })
        ));
        self.why.push(failure.to_string());
    }

    fn note_blank(&mut self, address: &Address) {
        self.blank += 1;
        self.why.push(format!("{address} knows no layout"));
    }

    fn note_other_history(&mut self, address: &Address) {
        self.of_other_history += 1;
        self.why
            .push(format!("{address} lacks the history of this client"));
    }

    fn into_error(mut self, answered: usize) -> LayoutsError {
        let needed = self.needed();
        if self.of_other_history >= needed {
            LayoutsError::OtherHistory
        } else if self.blank >= needed && answered == 0 {
            LayoutsError::Blank
        } else if self.asked > 0 && self.untrusted == self.asked {
            LayoutsError::Untrusted(self.why.swap_remove(0))
        } else {
            LayoutsError::NoMajority {
                answered,
                asked: self.asked,
                needed,
                why: self.why,
            }
        }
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
