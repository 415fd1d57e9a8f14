//! Writes of clients that are not trusted (U7). The first one of a term waits until the unit has
//! fetched the key of that term's sequencer.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::Responder;
use milonga_host::net::{NetworkRequest, NetworkResponse, Peer};
use milonga_host::sync::{Mutex, Notify};
use milonga_wire::{
    Payload, Refusal, Reply, Request, RequestTarget, SequencerReply, SequencerRequest, ServerKind,
    Term, UnitReply, UnitRequest, VouchedWrite, Voucher, VoucherKey, WriteOutcome,
};

use super::UnitService;
use super::pending::{QueuedCommand, RequestRecipient};
use crate::unit::check_term;

/// Writes that may wait for a key. The transport limits their bytes.
const WAITING_MAX: usize = 4_096;
/// Timeout for the sequencer. The writers that wait should get a refusal before they give up.
const KEY_TIMEOUT: Duration = Duration::from_millis(800);

/// A write whose voucher is not checked yet.
pub(super) struct UncheckedWrite {
    pub(super) term: Term,
    pub(super) write: Box<VouchedWrite>,
    pub(super) payload: Payload,
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
}

/// The newest key, and the writes that wait for another.
#[derive(Default)]
pub(super) struct VoucherChecks {
    key: Mutex<Option<(Term, VoucherKey)>>,
    waiting: Mutex<Vec<UncheckedWrite>>,
    work: Notify,
}

impl VoucherChecks {
    fn key_of(&self, term: Term) -> Option<VoucherKey> {
        self.key
            .lock()
            .filter(|(of, _)| *of == term)
            .map(|(_, key)| key)
    }
}

impl UnitService {
    pub(super) fn serve_vouched(&self, unchecked: UncheckedWrite) {
        if self.vouchers.key_of(unchecked.term).is_none()
            && self.status.lock().term == unchecked.term
        {
            let mut waiting = self.vouchers.waiting.lock();
            if waiting.len() < WAITING_MAX {
                waiting.push(unchecked);
                return self.vouchers.work.notify_one();
            }
        }
        self.check_and_enqueue(unchecked);
    }

    pub(super) async fn run_key_fetches(self: Arc<Self>) {
        loop {
            self.vouchers.work.notified().await;
            let term = self.status.lock().term;
            if self.vouchers.key_of(term).is_none()
                && let Some(key) = self.fetch_key(term).await
            {
                *self.vouchers.key.lock() = Some((term, key));
            }
            let waiting = std::mem::take(&mut *self.vouchers.waiting.lock());
            for unchecked in waiting {
                self.check_and_enqueue(unchecked);
            }
        }
    }

    fn check_and_enqueue(&self, unchecked: UncheckedWrite) {
        let UncheckedWrite {
            term,
            write,
            payload,
            recipient,
            respond,
        } = unchecked;

        let current = self.status.lock().term;
        let checked = check_term(term, current).and_then(|()| {
            let key = self.vouchers.key_of(term);
            let key = key.ok_or_else(|| {
                Refusal::busy("it has not reached the sequencer for the key of vouchers")
            })?;
            key.check(&write, &payload, recipient.identity, term)
        });

        match checked {
            Ok(step) => {
                let command = UnitRequest::Write {
                    kind: step.kind,
                    slices: vec![write.slice],
                };
                let respond = respond.map(move |response| add_voucher(response, step.next));
                self.enqueue(QueuedCommand::new(
                    term, command, payload, recipient, respond,
                ));
            }
            Err(refusal) => respond.send(Err(refusal)),
        }
    }

    async fn fetch_key(&self, term: Term) -> Option<VoucherKey> {
        let newest = self.newest_layout(term).await;
        let sequencer = newest.filter(|newest| newest.term == term)?.sequencer;
        let peer = Peer::listed(&sequencer, ServerKind::Sequencer);
        let to = Some(RequestTarget::listed(&sequencer));
        let request = Request::Sequencer(SequencerRequest::VoucherKey);
        let request = NetworkRequest::new(self.cluster, to, term, request);
        match self.net.call(&peer, request, KEY_TIMEOUT).await.ok()?.reply {
            Ok(Reply::Sequencer(SequencerReply::VoucherKey(key))) => Some(key),
            Ok(_) | Err(_) => None,
        }
    }
}

/// Adds the voucher for the next unit, if the slice is durable here (VOUCH-4).
fn add_voucher(mut response: NetworkResponse, next: Voucher) -> NetworkResponse {
    if let Ok(Reply::Unit(UnitReply::Written(outcomes))) = &response.reply
        && let [outcome @ (WriteOutcome::Stored | WriteOutcome::InReserve(_))] = outcomes[..]
    {
        response.reply = Ok(Reply::Unit(UnitReply::Vouched { outcome, next }));
    }
    response
}
