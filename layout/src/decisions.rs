//! The newest decided layout, for those who must not wait for a vote's sync, and the requests that
//! wait for a later one.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::watch;
use milonga_host::{Clock, Host, Responder, WeakTasks};
use milonga_wire::{DecidedLayout, LayoutReply, Refusal, Reply, Term};
use tokio::sync::Semaphore;

/// Requests that may wait at a time.
const WAITING_MAX: usize = 4_096;
/// The longest wait of a request. It stays below the timeout of a call.
const WAIT: Duration = Duration::from_millis(500);

/// The newest decision that a layout server knows.
pub(crate) struct DecisionWatch {
    newest: watch::Sender<Option<Arc<DecidedLayout>>>,
    room: Arc<Semaphore>,
    clock: Clock,
    tasks: WeakTasks,
}

impl DecisionWatch {
    pub(crate) fn new(host: &Host, newest: Option<Arc<DecidedLayout>>) -> Self {
        Self {
            newest: watch::Sender::new(newest),
            room: Arc::new(Semaphore::new(WAITING_MAX)),
            clock: host.clock.clone(),
            tasks: host.tasks.downgrade(),
        }
    }

    pub(crate) fn newest(&self) -> Option<Arc<DecidedLayout>> {
        self.newest.borrow().clone()
    }

    pub(crate) fn set(&self, newest: Option<Arc<DecidedLayout>>) {
        self.newest.send_replace(newest);
    }

    /// Answers `respond` once a later term than `term` is decided, or after [`WAIT`].
    pub(crate) fn answer_after(&self, term: Term, respond: Responder) {
        let Ok(permit) = Arc::clone(&self.room).try_acquire_owned() else {
            return respond.send(Err(Refusal::busy("waits for a layout")));
        };

        let (mut newest, clock) = (self.newest.subscribe(), self.clock.clone());
        self.tasks.spawn(async move {
            let later = newest.wait_for(|now| is_later(now.as_deref(), term));
            let _ = clock.within(WAIT, later).await;
            let decided = newest.borrow().clone();
            let decided = decided.filter(|decided| is_later(Some(decided), term));
            let decided = decided.map(|decided| Box::new(DecidedLayout::clone(&decided)));
            respond.send(Ok(Reply::Layout(LayoutReply::At { decided })));
            drop(permit);
        });
    }
}

fn is_later(decided: Option<&DecidedLayout>, term: Term) -> bool {
    decided.is_some_and(|decided| decided.layout.term > term)
}
