//! Batches that arrive before their positions (PAR-14).
//!
//! ```text
//! client ── post: records ──▶ unit ◀── place: positions ── sequencer
//!                              │ both are there
//!                              ▼
//!                            a write
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use milonga_host::{Moment, Responder};
use milonga_wire::{
    BatchSlice, ContentDigest, Payload, Refusal, ServerName, Stamp, Term, UnitRequest, WriteKind,
};

use super::pending::{QueuedCommand, RequestRecipient};

/// Time for which one half waits for the other. A client retries much sooner.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of halves that may wait.
const WAITING_MAX: usize = 16_384;

/// The records of a batch.
pub(super) struct PostedRecords {
    pub(super) by: ServerName,
    pub(super) stamp: Stamp,
    pub(super) payload: Payload,
    pub(super) recipient: RequestRecipient,
    pub(super) respond: Responder,
}

/// Records of a batch, or its positions.
enum BatchHalf {
    Records(PostedRecords),
    Positions(Term, BatchSlice, Option<ContentDigest>),
}

/// Batches of which one half is missing, by client and stamp: positions go to records of their own
/// client.
#[derive(Default)]
pub(super) struct PostedBatches {
    waiting: BTreeMap<(ServerName, Stamp), BatchHalf>,
    order: VecDeque<(Moment, (ServerName, Stamp))>,
    bytes: usize,
}

impl PostedBatches {
    /// Adds records. Returns the write if their positions are known.
    pub(super) fn post(
        &mut self,
        now: Moment,
        records: PostedRecords,
        bytes_max: usize,
    ) -> Option<QueuedCommand> {
        self.expire(now);
        let batch = (records.by.clone(), records.stamp);
        match self.waiting.remove(&batch) {
            Some(BatchHalf::Positions(term, slice, content)) => {
                self.bytes -= size_of_slice(&slice);
                return write(records, term, slice, content);
            }
            Some(BatchHalf::Records(earlier)) => self.refuse(earlier),
            None => {}
        }

        self.bytes += records.payload.len();
        if self.bytes > bytes_max || self.waiting.len() >= WAITING_MAX {
            self.refuse(records);
        } else {
            self.keep(now, batch, BatchHalf::Records(records));
        }
        None
    }

    /// Adds positions. Returns the write if the records are there.
    pub(super) fn place(
        &mut self,
        now: Moment,
        by: ServerName,
        term: Term,
        slice: BatchSlice,
        content: Option<ContentDigest>,
        bytes_max: usize,
    ) -> Option<QueuedCommand> {
        self.expire(now);
        let batch = (by, slice.stamp);
        match self.waiting.remove(&batch) {
            Some(BatchHalf::Records(records)) => {
                self.bytes -= records.payload.len();
                return write(records, term, slice, content);
            }
            Some(BatchHalf::Positions(_, earlier, _)) => self.bytes -= size_of_slice(&earlier),
            None => {}
        }

        let bytes = size_of_slice(&slice);
        if self.bytes + bytes <= bytes_max && self.waiting.len() < WAITING_MAX {
            self.bytes += bytes;
            self.keep(now, batch, BatchHalf::Positions(term, slice, content));
        }
        None
    }

    fn keep(&mut self, now: Moment, batch: (ServerName, Stamp), half: BatchHalf) {
        self.order.push_back((now, batch.clone()));
        self.waiting.insert(batch, half);
    }

    /// Drops the halves that timed out.
    pub(super) fn expire(&mut self, now: Moment) {
        while let Some((since, _)) = self.order.front()
            && now.since(*since) >= TIMEOUT
            && let Some((_, batch)) = self.order.pop_front()
        {
            match self.waiting.remove(&batch) {
                Some(BatchHalf::Records(records)) => self.refuse(records),
                Some(BatchHalf::Positions(_, slice, _)) => self.bytes -= size_of_slice(&slice),
                None => {}
            }
        }
    }

    fn refuse(&mut self, records: PostedRecords) {
        self.bytes -= records.payload.len();
        let refusal = Refusal::busy("records without a position");
        records.respond.send(Err(refusal));
    }
}

/// Approximate memory of positions that wait.
fn size_of_slice(slice: &BatchSlice) -> usize {
    size_of::<BatchSlice>() + 4 * slice.lengths.len() + 64 * slice.streams.len()
}

/// The write that a client would have sent itself. The sequencer has issued its positions.
fn write(
    records: PostedRecords,
    term: Term,
    slice: BatchSlice,
    content: Option<ContentDigest>,
) -> Option<QueuedCommand> {
    let PostedRecords {
        payload,
        recipient,
        respond,
        ..
    } = records;
    if content.is_some_and(|it| it != ContentDigest::of_payload(&slice.lengths, &payload)) {
        respond.send(Err(Refusal::InvalidVoucher));
        return None;
    }
    let command = UnitRequest::Write {
        kind: WriteKind::Decide,
        slices: vec![slice],
    };
    Some(QueuedCommand::new(
        term, command, payload, recipient, respond,
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use milonga_host::Clock;
    use milonga_host::sync::Mutex;
    use milonga_wire::{Identity, Incarnation, Position, Session};

    use super::*;

    const STAMP: Stamp = Stamp {
        session: Session([1; 16]),
        request: 2,
        record: 0,
    };

    fn records(by: &str, refused: &Arc<Mutex<usize>>) -> PostedRecords {
        let refused = Arc::clone(refused);
        PostedRecords {
            by: by.parse().unwrap(),
            stamp: STAMP,
            payload: Payload::from(bytes::Bytes::from_static(b"abc")),
            recipient: RequestRecipient {
                identity: Identity([1; 16]),
                incarnation: Incarnation(1),
            },
            respond: Responder::new(0, move |head, _| {
                *refused.lock() += usize::from(head.reply.is_err());
            }),
        }
    }

    fn positions() -> BatchSlice {
        BatchSlice {
            first: Position(7),
            term: Term(1),
            stamp: STAMP,
            time_ms: 0,
            run: Position(7),
            streams: vec![],
            lengths: vec![3],
        }
    }

    /// PAR-14: both halves make one write, whichever comes first. Another client's records do not.
    #[test]
    fn positions_go_to_the_records_of_their_client() {
        let now = Clock::real().now();
        let refused = Arc::default();
        let mut batches = PostedBatches::default();
        let place = |batches: &mut PostedBatches, by: &str| {
            batches.place(now, by.parse().unwrap(), Term(1), positions(), None, 1_000)
        };
        assert!(batches.post(now, records("a", &refused), 1_000).is_none());
        assert!(place(&mut batches, "b").is_none());
        let write = place(&mut batches, "a").unwrap();
        assert_eq!(write.asked.payload.len(), 3);
        assert!(place(&mut batches, "a").is_none());
        assert!(batches.post(now, records("a", &refused), 1_000).is_some());
        batches.expire(now.plus(TIMEOUT));
        assert_eq!((batches.bytes, *refused.lock()), (0, 0));
    }

    #[test]
    fn records_that_get_no_position_are_refused() {
        let now = Clock::real().now();
        let refused = Arc::default();
        let mut batches = PostedBatches::default();
        batches.post(now, records("a", &refused), 2);
        assert_eq!(*refused.lock(), 1);
        batches.post(now, records("a", &refused), 3);
        batches.expire(now.plus(TIMEOUT));
        assert_eq!((batches.bytes, *refused.lock()), (0, 2));
        assert!(batches.waiting.is_empty());
    }
}
