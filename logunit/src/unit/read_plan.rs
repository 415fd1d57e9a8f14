//! Reads of entries, in three steps of which only the first needs the unit.
//!
//! ```text
//! plan, from the index ──▶ load the records ──▶ reply
//! ```
//! The reply shows the state at the time of the plan, like one that the network has delayed.

use milonga_wire::limits::{
    BACKPOINTERS, HEAD_BYTES_MAX, READ_ANSWERS_MAX, READ_BYTES_MAX, SPANS_MAX,
};
use milonga_wire::{Payload, ReadAnswer, Refusal, Span, Term, UnitReply};

use super::batch::PositionContent;
use super::{Unit, stale};
use crate::storage::{LoadedRecords, RecordLocation, Storage};

/// Space of a read's answers in the head of their frame.
const ANSWERS_BYTES_MAX: usize = HEAD_BYTES_MAX / 2;
/// Upper bounds for the size of an answer in a frame, and for each stream of a record.
const ANSWER_BYTES: usize = 80;
const LINK_BYTES: usize = 20 + 10 * BACKPOINTERS;
/// Records that are read between two checks of the clock, which cost as much as a cached record.
const READS_PER_TIME_CHECK: usize = 4;

/// The answers to a read, except for the content of its records.
#[derive(Debug)]
pub struct ReadPlan {
    asked: Term,
    current: Term,
    records: Vec<RecordLocation>,
    /// The other answers, each with the number of records before it.
    others: Vec<(usize, ReadAnswer)>,
    answers_bytes: usize,
    payload_bytes: usize,
    payload_bytes_max: usize,
}

impl Unit {
    /// Plans a read of `spans`, which is cut at the limits, but not before its first answer.
    ///
    /// # Errors
    /// [`Refusal::FutureTerm`], or [`Refusal::TooLarge`] for too many spans.
    pub fn plan_read(
        &self,
        storage: &dyn Storage,
        asked: Term,
        spans: &[Span],
        bytes_max: u32,
    ) -> Result<ReadPlan, Refusal> {
        let current = self.state.term;
        if asked > current {
            return Err(Refusal::FutureTerm { asked, current });
        }
        Refusal::check_count("spans in a read", spans.len(), 0..=SPANS_MAX)?;

        let mut plan = ReadPlan {
            asked,
            current,
            records: vec![],
            others: vec![],
            answers_bytes: 0,
            payload_bytes: 0,
            payload_bytes_max: bytes_max.min(READ_BYTES_MAX) as usize,
        };
        for span in spans {
            if !self.plan_span(storage, *span, &mut plan) {
                break;
            }
        }
        Ok(plan)
    }

    /// Adds `rest` to the plan; false if that is full.
    fn plan_span(&self, storage: &dyn Storage, mut rest: Span, plan: &mut ReadPlan) -> bool {
        while !rest.is_empty() {
            if let Some(record) = storage.locate(rest.start) {
                if !plan.add_record(record) {
                    return false;
                }
                rest.start = rest.start.next();
                continue;
            }

            let (content, run) = self.state.content_at(storage, self.state.end, rest);
            let answer = match content {
                PositionContent::Junk(term) => ReadAnswer::Junk { span: run, term },
                PositionContent::Collected => ReadAnswer::Collected(run),
                PositionContent::Trimmed => ReadAnswer::Trimmed(run),
                PositionContent::Absent => ReadAnswer::Unwritten(run),
                PositionContent::Unknown => ReadAnswer::Unknown(run),
                PositionContent::Damaged => ReadAnswer::Damaged(run),
                PositionContent::Data | PositionContent::Waiting(_) => {
                    unreachable!("a record has a location, and only a batch waits (U4)")
                }
            };
            if !plan.add_other(answer) {
                return false;
            }
            rest.start = run.end;
        }
        true
    }

    /// Loads the records of a plan that was just made, one by one, and remembers those that are
    /// damaged. Ends early, with at least one, once `is_late` returns true.
    pub fn load_and_note_damage(
        &mut self,
        storage: &mut dyn Storage,
        plan: &ReadPlan,
        is_late: &dyn Fn() -> bool,
    ) -> LoadedRecords {
        let mut loaded = LoadedRecords::default();
        for some in plan.records.chunks(READS_PER_TIME_CHECK) {
            for record in some {
                let (head, payload) = storage.read(record.position).ok().unzip();
                if head.is_none() {
                    self.note_damage(record.position);
                }
                loaded.heads.push(head);
                loaded.payload.append(payload.unwrap_or_default());
            }
            if is_late() {
                break;
            }
        }
        loaded
    }
}

impl ReadPlan {
    /// The records to load.
    pub fn records(&self) -> &[RecordLocation] {
        &self.records
    }

    /// The size of their payloads.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// The reply, which ends before the first record that was not loaded.
    ///
    /// # Errors
    /// [`Refusal::StaleTerm`] if the request's term may not get the first answer (U10).
    pub fn reply(mut self, loaded: LoadedRecords) -> Result<(UnitReply, Payload), Refusal> {
        let LoadedRecords { heads, mut payload } = loaded;
        let mut answers: Vec<ReadAnswer> = Vec::with_capacity(heads.len() + self.others.len());
        let mut others = std::mem::take(&mut self.others).into_iter().peekable();
        let mut heads = heads.into_iter();
        let mut taken = 0;
        let in_order = std::iter::from_fn(|| {
            if let Some((_, other)) = others.next_if(|(before, _)| *before == taken) {
                return Some(other);
            }
            let span = Span::one(self.records.get(taken)?.position);
            taken += 1;
            Some(
                heads
                    .next()?
                    .map_or(ReadAnswer::Damaged(span), ReadAnswer::Data),
            )
        });

        let mut bytes = 0;
        for answer in in_order.take_while(|it| self.may_include(it)) {
            if let ReadAnswer::Data(head) = &answer {
                bytes += head.len as usize;
            } else if answers.last_mut().is_some_and(|last| extend(last, &answer)) {
                continue;
            }
            answers.push(answer);
        }

        if answers.is_empty() && self.asked < self.current {
            return Err(stale(self.asked, self.current));
        }
        Ok((UnitReply::Read(answers), payload.split_to(bytes)))
    }

    /// True if a request of this term may get `answer` (U10).
    fn may_include(&self, answer: &ReadAnswer) -> bool {
        self.asked == self.current
            || match answer {
                ReadAnswer::Data(head) | ReadAnswer::Withheld(head) => head.term <= self.asked,
                ReadAnswer::Junk { term, .. } => *term <= self.asked,
                ReadAnswer::Trimmed(_) | ReadAnswer::Collected(_) => true,
                ReadAnswer::Unwritten(_) | ReadAnswer::Unknown(_) | ReadAnswer::Damaged(_) => false,
            }
    }

    fn answers(&self) -> usize {
        self.records.len() + self.others.len()
    }

    fn is_full(&self) -> bool {
        self.answers() >= READ_ANSWERS_MAX || self.answers_bytes >= ANSWERS_BYTES_MAX
    }

    /// Adds a record if it fits.
    fn add_record(&mut self, record: RecordLocation) -> bool {
        let bytes = self.payload_bytes + record.len as usize;
        if self.is_full() || bytes > self.payload_bytes_max && self.answers() > 0 {
            return false;
        }

        self.payload_bytes = bytes;
        self.answers_bytes += ANSWER_BYTES + record.links * LINK_BYTES;
        self.records.push(record);
        true
    }

    /// Adds an answer without data if it fits, or merges it with the previous one.
    fn add_other(&mut self, answer: ReadAnswer) -> bool {
        if let Some((before, last)) = self.others.last_mut()
            && *before == self.records.len()
            && extend(last, &answer)
        {
            return true;
        }
        if self.is_full() {
            return false;
        }

        self.answers_bytes += ANSWER_BYTES;
        self.others.push((self.records.len(), answer));
        true
    }
}

/// Merges `next` into `last`, if it is of the same kind and for the next positions.
pub(super) fn extend(last: &mut ReadAnswer, next: &ReadAnswer) -> bool {
    join(last, next).map(|joined| *last = joined).is_some()
}

/// Merges two answers of the same kind for adjacent positions.
fn join(first: &ReadAnswer, second: &ReadAnswer) -> Option<ReadAnswer> {
    let front = first.span();
    let back = second.span();
    let joined = with_span(first, Span::new(front.start, back.end))?;
    let is_same = with_span(second, joined.span()).as_ref() == Some(&joined);
    (is_same && front.end == back.start).then_some(joined)
}

/// The same answer for other positions; `None` for a record.
fn with_span(answer: &ReadAnswer, span: Span) -> Option<ReadAnswer> {
    Some(match answer {
        ReadAnswer::Data(_) | ReadAnswer::Withheld(_) => return None,
        ReadAnswer::Junk { term, .. } => ReadAnswer::Junk { span, term: *term },
        ReadAnswer::Collected(_) => ReadAnswer::Collected(span),
        ReadAnswer::Trimmed(_) => ReadAnswer::Trimmed(span),
        ReadAnswer::Unwritten(_) => ReadAnswer::Unwritten(span),
        ReadAnswer::Unknown(_) => ReadAnswer::Unknown(span),
        ReadAnswer::Damaged(_) => ReadAnswer::Damaged(span),
    })
}
