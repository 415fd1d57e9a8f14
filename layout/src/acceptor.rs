//! Votes on layouts. Each term has one Paxos instance, among the layout servers of the previous
//! layout.
//!
//! Pure: no clock, no disk, no network. Every answer comes with the [`DurableChange`] that must be
//! durable before it is sent; the shell makes it durable, then applies it. Without that, the answer
//! must not be sent.
//!
//! - A1 After a promise in a term, no lower rank is promised or accepted there.
//! - A2 Until a term is decided, every later proposer of it receives the accepted layout.
//! - A3 Only servers that the layout of term t - 1 lists vote in term t, and only while t is
//!   undecided here.
//! - A4 Decided layouts are kept without a gap from term 0, each proved by its predecessor, and
//!   never change.
//! - A5 A term is confirmed only while it is the newest decided here and nothing was accepted for
//!   the next.
//!
//! Source: Lamport, *Paxos Made Simple*, "Choosing a Value" and "Learning a Chosen Value".

use std::sync::Arc;

use milonga_wire::{
    ClusterId, DecidedLayout, Identity, Layout, LayoutReply, ProposalPromise, Rank, Refusal, Term,
    TermProgress,
};
use serde::{Deserialize, Serialize};

/// Size of the largest layout. Any answer that contains it still fits the head of a frame.
pub const LAYOUT_BYTES_MAX: usize = 3 << 20;

/// Most acceptances in a decision: all of five layout servers.
const ACCEPTANCES_MAX: usize = 5;
/// A rank may be this far above the last promised number.
const NUMBERS_AHEAD_MAX: u64 = 1 << 32;

/// Promise and acceptance in one undecided term.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Vote {
    /// The term.
    pub term: Term,
    /// Lower ranks are neither promised nor accepted (A1).
    pub promised: Rank,
    /// The layout accepted at the highest rank so far (A2).
    pub accepted: Option<(Rank, Arc<Layout>)>,
}

/// A change that must be durable before the answer is sent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DurableChange {
    /// Replaces any earlier vote.
    Vote(Vote),
    /// Another decided layout.
    Decided(Arc<DecidedLayout>),
}

impl DurableChange {
    /// The layout that it stores, if any.
    pub fn layout(&self) -> Option<&Layout> {
        match self {
            Self::Vote(vote) => vote.accepted.as_ref().map(|(_, layout)| &**layout),
            Self::Decided(decided) => Some(&decided.layout),
        }
    }
}

/// An answer, and the change that must be durable first.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AcceptorStep {
    /// Make this durable, pass it to [`Acceptor::apply`], then send the reply.
    pub durable: Option<DurableChange>,
    /// The answer.
    pub reply: LayoutReply,
}

impl AcceptorStep {
    /// An answer that changes nothing.
    fn answer(reply: LayoutReply) -> Self {
        let durable = None;
        Self { durable, reply }
    }
}

/// Stored decisions that contradict A4.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the decision of term {term} does not follow the one before it: {why}")]
pub struct InvalidHistory {
    /// The first term that does not fit.
    pub term: Term,
    /// The reason.
    pub why: String,
}

/// State of one layout server.
#[derive(Clone, Debug)]
pub struct Acceptor {
    cluster: ClusterId,
    identity: Identity,
    /// By term, from 0 (A4).
    decided: Vec<Arc<DecidedLayout>>,
    /// For the term after the newest decided one; votes for earlier terms are obsolete.
    vote: Option<Vote>,
}

impl Acceptor {
    /// A blank layout server.
    pub fn new(cluster: ClusterId, identity: Identity) -> Self {
        Self {
            cluster,
            identity,
            decided: Vec::new(),
            vote: None,
        }
    }

    /// Restores the state after a restart.
    ///
    /// # Errors
    /// The stored state is inconsistent. The server must not vote.
    pub fn recover(
        cluster: ClusterId,
        identity: Identity,
        decided: Vec<DecidedLayout>,
        vote: Option<Vote>,
    ) -> Result<Self, InvalidHistory> {
        let mut acceptor = Self::new(cluster, identity);
        for next in decided {
            let term = next.layout.term;
            acceptor
                .check_next(&next)
                .map_err(|why| InvalidHistory { term, why })?;
            acceptor.decided.push(Arc::new(next));
        }

        if let Some(vote) = vote {
            if vote.term > acceptor.next_term() {
                return Err(InvalidHistory {
                    term: vote.term,
                    why: "it has a vote, but the decision before it is missing".to_owned(),
                });
            }
            acceptor.apply(DurableChange::Vote(vote));
        }
        Ok(acceptor)
    }

    /// Applies a change that has become durable.
    pub fn apply(&mut self, change: DurableChange) {
        match change {
            DurableChange::Vote(vote) => {
                debug_assert!(
                    self.vote().is_none_or(|own| own.promised <= vote.promised),
                    "A1"
                );
                self.vote = Some(vote);
            }
            DurableChange::Decided(decided) => {
                debug_assert_eq!(decided.layout.term, self.next_term(), "A4");
                self.decided.push(decided);
            }
        }
    }

    /// Promises to reject ranks below `rank` in `term`, and returns the accepted layout, if any.
    /// Idempotent.
    ///
    /// # Errors
    /// [`Refusal::Decided`], [`Refusal::Behind`] or [`Refusal::NotListed`] without a vote in
    /// `term`; [`Refusal::Outranked`] after a higher promise.
    pub fn prepare(&self, term: Term, rank: Rank) -> Result<AcceptorStep, Refusal> {
        self.check_vote(term)?;
        let vote = self.vote();
        check_rank(vote, rank)?;

        let accepted = vote.and_then(|vote| vote.accepted.clone());
        let reply = LayoutReply::Promised(ProposalPromise {
            rank,
            accepted: accepted
                .clone()
                .map(|(rank, layout)| (rank, Box::new(Layout::clone(&layout)))),
        });
        let next = Vote {
            term,
            promised: rank,
            accepted,
        };
        Ok(self.cast_vote(next, reply))
    }

    /// Accepts `layout` in `term` unless a higher rank was promised. Idempotent.
    ///
    /// # Errors
    /// As [`Acceptor::prepare`]; [`Refusal::Malformed`] for an invalid layout, or if the same rank
    /// proposed another one: a rank belongs to one proposer, which proposes one layout.
    pub fn propose(&self, term: Term, rank: Rank, layout: Layout) -> Result<AcceptorStep, Refusal> {
        self.check_layout(term, &layout)?;
        self.check_vote(term)?;
        if let Some(previous) = self.newest() {
            layout.check_follows(&previous.layout)?;
        }

        let vote = self.vote();
        check_rank(vote, rank)?;
        if let Some((at, other)) = vote.and_then(|vote| vote.accepted.as_ref())
            && *at == rank
            && **other != layout
        {
            return Err(Refusal::malformed(format!(
                "rank {rank} proposed another layout for term {term} before"
            )));
        }

        let next = Vote {
            term,
            promised: rank,
            accepted: Some((rank, Arc::new(layout))),
        };
        Ok(self.cast_vote(next, LayoutReply::Accepted { rank }))
    }

    /// Records a decided layout. This needs no vote: removed and future layout servers learn too,
    /// from term 0 on. Idempotent.
    ///
    /// # Errors
    /// [`Refusal::Behind`] if the previous layout is missing here; [`Refusal::Malformed`] if that
    /// does not prove the decision, or if another layout of the same term is known as decided. The
    /// latter needs an operator.
    pub fn learn(&self, decided: DecidedLayout) -> Result<AcceptorStep, Refusal> {
        let term = decided.layout.term;
        if let Some(known) = self.decided_in(term) {
            if known.layout != decided.layout {
                return Err(Refusal::malformed(format!(
                    "term {term} has another decided layout: {} here, {} in the request",
                    known.layout.origin.change, decided.layout.origin.change
                )));
            }
            let newest = self
                .newest()
                .map_or(Term::GENESIS, |newest| newest.layout.term);
            return Ok(AcceptorStep::answer(LayoutReply::Learned { newest }));
        }

        if term > self.next_term() {
            return Err(Refusal::Behind {
                newest: self.newest().map(|newest| newest.layout.term),
            });
        }
        self.check_next(&decided).map_err(Refusal::malformed)?;
        if self
            .decided_alone()
            .is_some_and(|own| *own != decided.layout)
        {
            return Err(Refusal::malformed(format!(
                "this server has decided another layout of term {term}"
            )));
        }

        Ok(AcceptorStep {
            durable: Some(DurableChange::Decided(Arc::new(decided))),
            reply: LayoutReply::Learned { newest: term },
        })
    }

    /// Sets the layout of term 0. Idempotent for the same layout.
    ///
    /// # Errors
    /// [`Refusal::AlreadyInitialised`] if another one was set; [`Refusal::NotListed`] if it does
    /// not list this server; [`Refusal::Malformed`] for an invalid first layout.
    pub fn genesis(&self, layout: Layout) -> Result<AcceptorStep, Refusal> {
        if let Some(first) = self.decided.first() {
            if first.layout != layout {
                return Err(Refusal::AlreadyInitialised);
            }
            return Ok(AcceptorStep::answer(LayoutReply::Initialised));
        }

        self.check_layout(Term::GENESIS, &layout)?;
        if !lists(&layout, self.identity) {
            return Err(Refusal::NotListed);
        }

        let decided = DecidedLayout {
            layout,
            acceptances: Vec::new(),
        };
        Ok(AcceptorStep {
            durable: Some(DurableChange::Decided(Arc::new(decided))),
            reply: LayoutReply::Initialised,
        })
    }

    /// Confirms that nothing was accepted in a term after `term` (A5).
    ///
    /// # Errors
    /// [`Refusal::Decided`] if a later term is decided; [`Refusal::StaleTerm`] if a layout of a
    /// later term was accepted, decided or not; [`Refusal::Behind`] or [`Refusal::NotListed`]
    /// without a vote in the next term.
    pub fn confirm(&self, term: Term) -> Result<LayoutReply, Refusal> {
        let next = term.next();
        self.check_vote(next)?;
        match self.vote() {
            Some(vote) if vote.accepted.is_some() => Err(Refusal::StaleTerm {
                asked: term,
                current: next,
                newest: self.newest().map(boxed),
            }),
            Some(_) | None => Ok(LayoutReply::Confirmed { term }),
        }
    }

    /// The newest decided layout, and the state of the next term here.
    pub fn newest_reply(&self) -> LayoutReply {
        let vote = self.vote();
        LayoutReply::Newest {
            decided: self.newest().map(boxed),
            progress: TermProgress {
                promised: vote.map(|vote| vote.promised),
                accepted: vote.and_then(|vote| vote.accepted.as_ref().map(|(rank, _)| *rank)),
            },
        }
    }

    /// The decided layout of `term`.
    pub fn at(&self, term: Term) -> LayoutReply {
        LayoutReply::At {
            decided: self.decided_in(term).map(boxed),
        }
    }

    /// The newest decided layout; none on a blank server.
    pub fn newest(&self) -> Option<&Arc<DecidedLayout>> {
        self.decided.last()
    }

    /// True if the newest decided layout lists this server.
    pub fn is_listed(&self) -> bool {
        self.newest()
            .is_some_and(|newest| lists(&newest.layout, self.identity))
    }

    /// The vote in the term after the newest decided one.
    fn vote(&self) -> Option<&Vote> {
        self.vote
            .as_ref()
            .filter(|vote| vote.term == self.next_term())
    }

    /// The layout that this server has accepted as the only voter. Its proposer may be using it.
    fn decided_alone(&self) -> Option<&Layout> {
        let (_, accepted) = self.vote()?.accepted.as_ref()?;
        (self.newest()?.layout.majority() == 1).then_some(accepted)
    }

    fn next_term(&self) -> Term {
        Term(self.decided.len() as u64)
    }

    fn decided_in(&self, term: Term) -> Option<&Arc<DecidedLayout>> {
        self.decided.get(usize::try_from(term.0).ok()?)
    }

    /// Checks that this server may vote in `term` (A3).
    fn check_vote(&self, term: Term) -> Result<(), Refusal> {
        let Some(newest) = self.newest() else {
            return Err(Refusal::NotListed);
        };
        if term <= newest.layout.term {
            return Err(Refusal::Decided {
                newest: boxed(newest),
            });
        }
        if term > self.next_term() {
            return Err(Refusal::Behind {
                newest: Some(newest.layout.term),
            });
        }
        if self.is_listed() {
            Ok(())
        } else {
            Err(Refusal::NotListed)
        }
    }

    /// Checks that apply to every layout of `term`.
    fn check_layout(&self, term: Term, layout: &Layout) -> Result<(), Refusal> {
        Refusal::check_layout(layout, self.cluster, term)?;
        let bytes = postcard::to_vec(layout).map_or(usize::MAX, |bytes| bytes.len());
        Refusal::check_count("bytes in a layout", bytes, 0..=LAYOUT_BYTES_MAX)
    }

    /// A4: checks that `decided` can follow the newest decision.
    fn check_next(&self, decided: &DecidedLayout) -> Result<(), String> {
        let term = self.next_term();
        self.check_layout(term, &decided.layout)
            .map_err(|refusal| refusal.to_string())?;
        if decided.acceptances.len() > ACCEPTANCES_MAX {
            return Err(format!(
                "{} acceptances; at most {ACCEPTANCES_MAX} servers can have accepted it",
                decided.acceptances.len()
            ));
        }
        match self.newest() {
            Some(previous) => decided
                .check(&previous.layout)
                .map_err(|invalid| invalid.to_string()),
            None => Ok(()), // `cluster init` decides term 0, without a vote.
        }
    }

    /// Replaces the current vote by `next` if they differ.
    fn cast_vote(&self, next: Vote, reply: LayoutReply) -> AcceptorStep {
        let durable = (self.vote() != Some(&next)).then_some(DurableChange::Vote(next));
        AcceptorStep { durable, reply }
    }
}

/// A1. A number far above all promised ones would leave no room for other proposers (3.9).
fn check_rank(vote: Option<&Vote>, rank: Rank) -> Result<(), Refusal> {
    let promised = vote.map_or(0, |vote| vote.promised.number);
    if rank.number > promised.saturating_add(NUMBERS_AHEAD_MAX) {
        let why = format!(
            "rank number {} is too far above {promised}, the last one promised",
            rank.number
        );
        return Err(Refusal::malformed(why));
    }
    match vote {
        Some(vote) if rank < vote.promised => Err(Refusal::Outranked {
            promised: vote.promised,
        }),
        Some(_) | None => Ok(()),
    }
}

fn lists(layout: &Layout, identity: Identity) -> bool {
    layout
        .layout_servers
        .iter()
        .any(|server| server.identity == identity)
}

fn boxed(decided: &Arc<DecidedLayout>) -> Box<DecidedLayout> {
    Box::new(DecidedLayout::clone(decided))
}

#[cfg(test)]
#[path = "acceptor_tests.rs"]
pub(crate) mod tests;

#[cfg(test)]
#[path = "agreement_tests.rs"]
mod agreement;
