//! Requests that wait in a log unit: for the store, for a commit, or for a confirmation.

use std::collections::VecDeque;
use std::time::Duration;

use milonga_host::sync::{Mutex, Notify};
use milonga_host::{Moment, Responder};
use milonga_wire::{Identity, Incarnation, Payload, Position, Refusal, Term, UnitRequest};

use crate::unit::{PreparedCommand, Unit, head_bytes};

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
    /// True for a read that has met a record which does not verify.
    pub(super) is_suspect: bool,
    /// True once it has waited for a commit. Under load, the next one is always in progress.
    pub(super) has_had_turn: bool,
    pub(super) term: Term,
    /// The server that it was admitted for.
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
}

/// Direct requests that may wait for each thread.
pub(super) const DEFERRED_MAX: usize = 65_536;
/// Time after which a waiting read gives way to later ones: by default, its caller has given up.
pub(super) const READ_WAIT_MAX: Duration = Duration::from_secs(1);
const WAITING_FOR_DISK: &str = "requests that wait for the disk";

/// Probes that may wait for a read. Further ones get no answer.
pub(super) const HELD_PROBES_MAX: usize = 64;

/// The read that the reader's thread is making, and the probes that wait for its end.
pub(super) struct RunningRead {
    pub(super) began: Moment,
    pub(super) probes: Vec<QueuedCommand>,
}

/// Direct requests that wait for another thread, each with the time of its arrival.
#[derive(Default)]
pub(super) struct DeferredRequests {
    waiting: Mutex<VecDeque<(Moment, DirectRequest)>>,
    pub(super) added: Notify,
}

impl DeferredRequests {
    /// Adds a request, or refuses it if too many wait.
    pub(super) fn push(&self, now: Moment, request: DirectRequest) {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= DEFERRED_MAX {
            drop(waiting);
            return request.respond.send(Err(Refusal::busy(WAITING_FOR_DISK)));
        }

        waiting.push_back((now, request));
        drop(waiting);
        self.added.notify_one();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty()
    }

    /// Takes the next request. Refuses reads that have waited too long, unless no other read waits:
    /// on a slow disk, all its time would go to callers that have given up.
    pub(super) fn take(&self, now: Moment) -> Option<DirectRequest> {
        loop {
            let mut waiting = self.waiting.lock();
            let (since, next) = waiting.pop_front()?;
            let is_read = |it: &DirectRequest| matches!(it.request, UnitRequest::Read { .. });
            let is_stale = is_read(&next) && now.since(since) >= READ_WAIT_MAX;
            if !is_stale || !waiting.iter().any(|(_, later)| is_read(later)) {
                return Some(next);
            }

            drop(waiting);
            next.respond.send(Err(Refusal::busy(WAITING_FOR_DISK)));
        }
    }
}

pub(super) struct QueuedCommand {
    pub(super) asked: PreparedCommand,
    /// The server that it was admitted for.
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
    pub(super) bytes: usize,
}

impl QueuedCommand {
    pub(super) fn new(
        term: Term,
        command: UnitRequest,
        payload: Payload,
        recipient: RequestRecipient,
        respond: Responder,
    ) -> Self {
        Self {
            bytes: payload.len() + head_bytes(&command),
            asked: PreparedCommand {
                term,
                command,
                payload,
                confirmed: false,
            },
            recipient,
            respond,
        }
    }
}

/// Requests that may wait for a confirmation.
const WAITING_MAX: usize = 64;

/// Seals, each with the term that a layout server must know as decided; resets and checks.
#[derive(Default)]
pub(super) struct PendingConfirmations {
    pub(super) waiting: Mutex<Vec<(QueuedCommand, Term)>>,
    pub(super) direct: Mutex<Vec<DirectRequest>>,
    pub(super) work: Notify,
}

impl PendingConfirmations {
    pub(super) fn push(&self, seal: QueuedCommand, least: Term) {
        if let Err((seal, _)) = self.add(&self.waiting, (seal, least)) {
            seal.respond.send(Err(Refusal::busy("seals to confirm")));
        }
    }

    pub(super) fn push_direct(&self, request: DirectRequest) {
        if let Err(request) = self.add(&self.direct, request) {
            request
                .respond
                .send(Err(Refusal::busy("requests to confirm")));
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

/// The reads that wait, in the order of their arrival.
#[derive(Default)]
pub(super) struct EarlyReads {
    pub(super) waiting: Mutex<Vec<EarlyRead>>,
    pub(super) added: Notify,
}

pub(super) struct EarlyRead {
    pub(super) read: DirectRequest,
    pub(super) since: Moment,
    /// Its first position that is not written.
    pub(super) awaited: Position,
}

impl EarlyReads {
    pub(super) fn take_if(&self, is_due: impl FnMut(&mut EarlyRead) -> bool) -> Vec<DirectRequest> {
        self.waiting
            .lock()
            .extract_if(.., is_due)
            .map(|early| early.read)
            .collect()
    }
}
