//! Requests that wait in a log unit: for the store, for a commit, or for a confirmation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::{Mutex, Notify};
use milonga_host::{Moment, Responder};
use milonga_wire::{
    Identity, Incarnation, Position, Refusal, ServerEntry, ServerName, Term, UnitRequest,
};

use crate::unit::{PreparedCommand, UnissuedReach, Unit};

/// The server that a request is for.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct RequestRecipient {
    pub(super) identity: Identity,
    pub(super) incarnation: Incarnation,
}

impl RequestRecipient {
    pub(super) fn of(unit: &Unit) -> Self {
        Self {
            identity: unit.identity(),
            incarnation: unit.incarnation(),
        }
    }

    /// Checks that `unit` is still the server that the request was admitted for (U12).
    pub(super) fn check(self, unit: &Unit) -> Result<(), Refusal> {
        let here = Self::of(unit);
        if self == here {
            return Ok(());
        }
        Err(Refusal::WrongServer {
            asked: self.identity,
            here: here.identity,
        })
    }
}

/// A request that is answered without a commit.
pub(super) struct DirectRequest {
    pub(super) request: UnitRequest,
    /// True if watermarks computed for it may be remembered.
    pub(super) trusted: bool,
    pub(super) term: Term,
    /// The server that it was admitted for.
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
}

pub(super) struct QueuedCommand {
    pub(super) asked: PreparedCommand,
    /// The server that it was admitted for.
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
    pub(super) bytes: usize,
    /// Name in the client's certificate.
    pub(super) by: ServerName,
}

/// Seals and resets that may wait for a confirmation.
const WAITING_MAX: usize = 64;

/// Seals, each with the term that a layout server must know as decided; and resets.
#[derive(Default)]
pub(super) struct PendingConfirmations {
    pub(super) waiting: Mutex<Vec<(QueuedCommand, Term)>>,
    pub(super) resets: Mutex<Vec<DirectRequest>>,
    pub(super) work: Notify,
}

impl PendingConfirmations {
    pub(super) fn push(&self, seal: QueuedCommand, least: Term) {
        if let Err((seal, _)) = self.add(&self.waiting, (seal, least)) {
            seal.respond.send(Err(Refusal::busy("seals to confirm")));
        }
    }

    pub(super) fn push_reset(&self, reset: DirectRequest) {
        if let Err(reset) = self.add(&self.resets, reset) {
            reset.respond.send(Err(Refusal::busy("resets to confirm")));
        }
    }

    /// Adds `request`, or returns it if too many wait.
    fn add<T>(&self, list: &Mutex<Vec<T>>, request: T) -> Result<(), T> {
        let mut list = list.lock();
        if list.len() >= WAITING_MAX {
            return Err(request);
        }
        list.push(request);
        drop(list);
        self.work.notify_one();
        Ok(())
    }
}

/// Shortest interval between background queries to the sequencer.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// Clients checked per query, and distrusted clients remembered.
pub(super) const CLIENTS_MAX: usize = 64;

/// Requests to check against the sequencer.
#[derive(Default)]
pub(super) struct IssueChecks {
    /// Requests that wait for the answer, each with its end; and their bytes.
    pub(super) waiting: Mutex<(Vec<(QueuedCommand, Position)>, usize)>,
    pub(super) near: Mutex<UncheckedWrites>,
    pub(super) work: Notify,
    /// The sequencer of that term.
    pub(super) sequencer: Mutex<Option<(Term, ServerEntry)>>,
    /// Clients that wrote to positions not issued to them.
    pub(super) distrusted: Mutex<Arc<BTreeSet<ServerName>>>,
}

/// Writes accepted without a check since the last query.
#[derive(Default)]
pub(super) struct UncheckedWrites {
    /// Highest end of each client, and true if that write decided.
    pub(super) furthest: BTreeMap<ServerName, (Term, Position, bool)>,
    pub(super) asked: Option<Moment>,
}

impl IssueChecks {
    pub(super) fn push(&self, reaching: QueuedCommand, to: Position, bytes_max: usize) {
        let mut waiting = self.waiting.lock();
        if waiting.1 + reaching.bytes > bytes_max {
            drop(waiting);
            return reaching
                .respond
                .send(Err(Refusal::busy("bytes that wait for the sequencer")));
        }
        waiting.1 += reaching.bytes;
        waiting.0.push((reaching, to));
        drop(waiting);
        self.work.notify_one();
    }

    /// Records a write that was accepted without a check.
    pub(super) fn note(&self, writing: &QueuedCommand, reach: UnissuedReach, now: Moment) {
        let term = writing.asked.term;
        let to = reach.to;
        let decides = matches!(
            &writing.asked.command,
            UnitRequest::Write { kind, .. } if kind.is_deciding()
        );
        let mut near = self.near.lock();
        if let Some(furthest) = near.furthest.get_mut(&writing.by) {
            *furthest = (*furthest).max((term, to, decides));
        } else if near.furthest.len() < CLIENTS_MAX {
            let by = writing.by.clone();
            near.furthest.insert(by, (term, to, decides));
        }
        if reach.is_urgent
            || near
                .asked
                .is_none_or(|asked| now.since(asked) >= CHECK_EVERY)
        {
            near.asked = Some(now);
            drop(near);
            self.work.notify_one();
        }
    }

    /// Clients whose writes are refused.
    pub(super) fn distrusted(&self) -> Arc<BTreeSet<ServerName>> {
        Arc::clone(&self.distrusted.lock())
    }
}
