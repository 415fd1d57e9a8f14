//! Admission: decides whether a request may read or change a position of this log unit, and
//! computes the answer.
//!
//! Pure except for look-ups in a [`Storage`]: no clock, no network, no randomness. It knows
//! positions and terms, not chains or layouts. `server.rs` handles messages: it admits all waiting
//! commands into one [`CommandBatch`], commits it, and answers.
//!
//! ```text
//! queue ──▶ admit ─ admit ─ admit ──▶ commit (one write, one sync) ──▶ all answers
//!             each is decided against the durable state and the changes earlier in the batch
//! ```
//!
//! - U1 One queue: writes, fills, seals, announcements, trims and probes are decided in the order
//!   of arrival, except that small writes, seals and probes may overtake others that do not fit a
//!   batch. They are answered once their batch is durable. If the commit fails, all of them are
//!   refused and nothing has changed.
//! - U2 The term never falls. A command needs exactly the unit's term; a seal raises it, by more
//!   than one only if the layout servers confirm.
//! - U3 The first durable entry at a position stays until it is trimmed, or a tombstone replaces it
//!   (GC-3). A slice is stored completely or not at all, and a refused request changes nothing.
//! - U4 Only durable entries are read, counted or reported.
//! - U5 Unknown positions are never reported as unwritten, and only copies decide them.
//! - U6 A unit accepts entries and junk only in a term that was announced to it, and an
//!   announcement only if it is blank, or this incarnation was sealed. It is a member from the
//!   start that was announced first: positions that it lacks there were never written to it. Below,
//!   they are unknown.
//! - U7 An untrusted client writes only what the sequencer has vouched for. Any write ends within a
//!   window above the unit's end or the announced start, whichever is higher; a fill also below the
//!   end that it names; a copy below the announced start.
//! - U8 The trim point never falls, and never passes the watermark in the request, or the positions
//!   known to the unit.
//! - U9 After a failed commit no command is accepted until a restart, and no absent position is
//!   reported as unwritten.
//! - U10 A read in an older term returns only trimmed positions, and entries decided in that term
//!   or earlier.
//! - U11 A full disk refuses deciding writes class by class, following ones with the last class,
//!   then fills. Reads, trims and seals continue.
//! - U12 A reset or a rewind replaces the identity that it names, unless a layout of the request's
//!   term was announced to it. The new identity serves no request for the old one.
//! - U13 A unit whose store holds less than it once did reports that when it is sealed: files may
//!   be missing, or the directory may be an older copy. Before the first seal of an incarnation the
//!   layout servers report the unit's earlier progress.
//! - U14 A fence binds for the rest of the term: the unit refuses the fenced positions that it
//!   lacks to the holders of their tokens, and all of a slice with them. In a term of parallel
//!   writes it accepts junk in the open segment only where it is fenced, and none as a deciding
//!   write. A restart ends the fences, and the term for this unit.
//!
//! Source: Balakrishnan et al., *CORFU* (NSDI '12), "Flash Unit" and "Mapping in CORFU" (sealing).

mod batch;
mod fences;
mod read;
mod read_plan;
mod trims;
mod work;
mod write;

#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use milonga_wire::limits::STREAM_TAILS_PAGE_MAX;
use milonga_wire::{
    Backpointers, Identity, Incarnation, Payload, Position, Refusal, SealReply, ServerState,
    StreamId, Stripes, Term, UnitProgress, UnitReply, UnitRequest, WriteMode,
};

pub use batch::{CommandBatch, PendingCommit, WrittenCommit};
pub use read_plan::ReadPlan;
pub use work::{head_bytes, is_announcement, is_command, stores};

use crate::storage::{CommitError, FreeSpace, RewindError, Storage, StorageChange};
use batch::{DecidedBatch, PendingReply};
use fences::Fences;

/// Ranges in the answer to a seal.
const HELD_MAX: usize = 1_024;
/// Stripes whose watermark is remembered, so that the next query continues from there.
const WATERMARKS_MAX: usize = 64;

/// A command with everything that its decision needs.
#[derive(Clone, Debug)]
pub struct PreparedCommand {
    /// Term of the sender's layout; for a seal, the term that begins.
    pub term: Term,
    /// The command ([`is_command`]).
    pub command: UnitRequest,
    /// Payload of its entries.
    pub payload: Payload,
    /// True if the layout servers confirmed the seal, as [`Unit::to_confirm`] requires.
    pub confirmed: bool,
}

/// State that decisions depend on, besides the entries.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
struct UnitState {
    term: Term,
    /// True if this incarnation was sealed.
    sealed: bool,
    announced: Option<(Term, Position)>,
    /// Write mode of the announced term.
    writes: WriteMode,
    member_from: Option<Position>,
    trimmed: Position,
    end: Position,
    /// The watermark on disk, returned by seals.
    saved_watermark: Position,
    /// Highest watermark of the whole log that a trim request carried, in this incarnation.
    client_watermark: Position,
    blank: bool,
}

impl UnitState {
    /// Checks that `asked` is the unit's term (U2).
    fn check_term(&self, asked: Term) -> Result<(), Refusal> {
        check_term(asked, self.term)
    }

    /// Start of the open segment of the term `asked`, if that is the unit's and was announced (U2,
    /// U6).
    fn announced_in(&self, asked: Term) -> Result<Position, Refusal> {
        self.check_term(asked)?;
        match self.announced {
            Some((term, start)) if term == asked => Ok(start),
            Some(_) | None => Err(Refusal::NotAnnounced { term: self.term }),
        }
    }

    /// End of the positions known to this unit: its own end, or the announced start.
    fn known_end(&self) -> Position {
        let start = self.announced.map_or(Position::FIRST, |(_, start)| start);
        self.end.max(start)
    }
}

/// Checks that a request has the unit's term (U2).
pub(crate) fn check_term(asked: Term, current: Term) -> Result<(), Refusal> {
    match asked.cmp(&current) {
        Ordering::Equal => Ok(()),
        Ordering::Less => Err(stale(asked, current)),
        Ordering::Greater => Err(Refusal::FutureTerm { asked, current }),
    }
}

fn stale(asked: Term, current: Term) -> Refusal {
    Refusal::StaleTerm {
        asked,
        current,
        newest: None,
    }
}

/// State of a log unit: a copy of the durable state, and what a restart forgets.
#[derive(Debug)]
pub struct Unit {
    identity: Identity,
    incarnation: Incarnation,
    entry_bytes_max: u32,
    state: UnitState,
    /// Error of a failed commit (U9).
    failure: Option<String>,
    /// The last watermark computed for stripes without an end, the most recently used first:
    /// nothing is missing below it.
    watermarks: Vec<(Stripes, Position)>,
    /// Highest watermark computed for a trusted caller. The next batch saves it.
    pending_watermark: Position,
    /// Positions found damaged since the start.
    damages: u64,
    /// The store's count of damaged positions at the last search for a watermark.
    damaged: u64,
    /// Number of the last batch found at the start.
    start_batch: u64,
    /// True once the layout servers reported the unit's earlier progress (U13).
    checked: bool,
    fences: Fences,
}

impl Unit {
    /// The unit of `storage`, as a new incarnation, which remembers no announcement (U6).
    pub fn new(storage: &dyn Storage, incarnation: Incarnation, entry_bytes_max: u32) -> Self {
        let durable = storage.durable();
        Self {
            identity: storage.identity(),
            incarnation,
            entry_bytes_max,
            state: UnitState {
                term: durable.term,
                sealed: false,
                announced: None,
                writes: WriteMode::Chain,
                member_from: None,
                trimmed: durable.trimmed,
                end: durable.end,
                saved_watermark: durable.watermark,
                client_watermark: Position::FIRST,
                blank: durable.blank,
            },
            failure: None,
            watermarks: vec![],
            pending_watermark: durable.watermark,
            damages: 0,
            damaged: storage.damaged(),
            start_batch: durable.batch,
            checked: false,
            fences: Fences::default(),
        }
    }

    /// The server's identity.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The server's incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.state.term
    }

    /// The first position above everything it ever held.
    pub fn end(&self) -> Position {
        self.state.end
    }

    /// The trim point.
    pub fn trimmed(&self) -> Position {
        self.state.trimmed
    }

    /// The error that makes it refuse commands until a restart (U9).
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Positions found damaged since the start, by reads and writes.
    pub fn damages(&self) -> u64 {
        self.damages
    }

    /// The state that the unit reports, while its disk has this much `room`.
    pub fn condition(&self, room: FreeSpace) -> ServerState {
        let state = &self.state;
        if self.failure.is_some() {
            ServerState::Failed
        } else if state.blank {
            ServerState::Blank
        } else if state.member_from.is_none() {
            ServerState::Restarted
        } else if state.announced_in(state.term).is_err() {
            ServerState::Sealed
        } else if room < FreeSpace::Plenty {
            ServerState::Full
        } else {
            ServerState::Serving
        }
    }

    /// True if it was never part of a cluster.
    pub fn is_blank(&self) -> bool {
        self.state.blank
    }

    /// The lowest term of a decided layout that a layout server must know before the unit accepts a
    /// seal that skips terms (U2). The first seal of an incarnation needs their record of its
    /// progress, too (U13). Since the term only rises, a command that needs no confirmation now
    /// needs none when its turn comes.
    pub fn to_confirm(&self, term: Term, command: &UnitRequest) -> Option<Term> {
        if !matches!(command, UnitRequest::Seal) {
            return None;
        }
        if term > self.state.term.next() {
            return Some(Term(term.0 - 1));
        }
        (!self.checked).then_some(Term::GENESIS)
    }

    /// True once the layout servers reported the progress of earlier incarnations.
    pub fn is_checked(&self) -> bool {
        self.checked
    }

    /// Compares the store with the latest progress that a majority of the layout servers knows
    /// (U13). Only the first call counts: later answers may already describe this incarnation.
    ///
    /// # Errors
    /// [`Refusal::DiskFailed`] or [`Refusal::DiskFull`] if the loss could not be recorded.
    pub fn check_progress(
        &mut self,
        storage: &mut dyn Storage,
        reported: Option<UnitProgress>,
    ) -> Result<(), Refusal> {
        if self.checked {
            return Ok(());
        }
        if let Some(reported) = reported.filter(|reported| reported.batch > self.start_batch) {
            let noted = storage.note_lacking(reported.batch);
            noted.map_err(|error| self.refuse(error))?;
            self.state.blank = storage.durable().blank;
        }
        self.checked = true;
        Ok(())
    }

    /// Answers [`UnitRequest::CheckDirectory`]. An older term is recorded as a loss, since the next
    /// seal erases that sign.
    ///
    /// # Errors
    /// [`Refusal::Busy`] before [`Unit::check_progress`], or the errors of that.
    pub fn check_directory(
        &mut self,
        storage: &mut dyn Storage,
        sealed_in: Term,
    ) -> Result<UnitReply, Refusal> {
        if self.state.term < sealed_in && !storage.durable().lacks {
            let noted = storage.note_lacking(self.start_batch);
            noted.map_err(|error| self.refuse(error))?;
            self.state.blank = storage.durable().blank;
        }

        let is_intact = !storage.durable().lacks;
        if is_intact && !self.checked {
            return Err(Refusal::busy("questions to the layout servers"));
        }
        Ok(UnitReply::DirectoryChecked { is_intact })
    }

    /// Checks that [`UnitRequest::Reset`] or [`UnitRequest::Rewind`] of `of` is allowed in `term`
    /// (U12).
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_reset(&self, term: Term, of: Identity) -> Result<(), Refusal> {
        let current = self.state.term;
        self.check_disk()?;
        if of != self.identity {
            let here = self.identity;
            return Err(Refusal::WrongServer { asked: of, here });
        }
        if term < current {
            return Err(stale(term, current));
        }
        match self.state.announced {
            Some((announced, _)) if announced == term => Err(Refusal::InUse { term }),
            Some(_) | None => Ok(()),
        }
    }

    /// Continues as the new server `identity`: empty, or with the entries below `kept_below`.
    /// [`Unit::check_reset`] must have allowed it.
    ///
    /// # Errors
    /// [`Refusal::DiskFailed`]: the next start finishes a reset (U9). [`Refusal::Damaged`] or
    /// [`Refusal::DiskFull`] if the entries cannot be kept.
    pub fn reset(
        &mut self,
        storage: &mut dyn Storage,
        kept_below: Option<Position>,
        identity: Identity,
        incarnation: Incarnation,
    ) -> Result<UnitReply, Refusal> {
        let done = match kept_below {
            Some(to) => storage.rewind(to, identity),
            None => storage.reset(identity).map_err(RewindError::Commit),
        };
        if let Err(error) = done {
            // It may lack entries now.
            self.state.member_from = None;
            self.watermarks.clear();
            return Err(match error {
                RewindError::Damaged => Refusal::Damaged,
                RewindError::Commit(error) => self.refuse(error),
            });
        }

        debug_assert_eq!(storage.identity(), identity, "U12");
        *self = Self::new(storage, incarnation, self.entry_bytes_max);
        Ok(UnitReply::Reset {
            identity,
            incarnation,
        })
    }

    /// [`UnitRequest::LearnStreams`]: adds other units'
    /// tails of trimmed streams.
    ///
    /// # Errors
    /// [`Refusal::StaleTerm`], [`Refusal::FutureTerm`] or [`Refusal::NotAnnounced`];
    /// [`Refusal::TooLarge`]; [`Refusal::DiskFull`] or [`Refusal::DiskFailed`].
    pub fn learn_streams(
        &mut self,
        storage: &mut dyn Storage,
        term: Term,
        (tails, last): (&[(StreamId, Backpointers)], bool),
    ) -> Result<UnitReply, Refusal> {
        self.state.announced_in(term)?;
        let page_max = STREAM_TAILS_PAGE_MAX as usize;
        Refusal::check_count("streams in a page", tails.len(), 0..=page_max)?;
        self.check_disk()?;
        let learnt = storage.learn_streams(tails, last);
        learnt.map_err(|error| self.refuse(error))?;
        Ok(UnitReply::StreamsLearnt)
    }

    /// Fails if a commit has failed since the start (U9).
    fn check_disk(&self) -> Result<(), Refusal> {
        match self.failure.clone() {
            Some(why) => Err(Refusal::DiskFailed { why }),
            None => Ok(()),
        }
    }

    /// The refusal of a change that is not durable. A failure is remembered (U9).
    fn refuse(&mut self, error: CommitError) -> Refusal {
        match error {
            CommitError::Full => Refusal::DiskFull,
            CommitError::Failed(why) => {
                self.failure = Some(why.clone());
                Refusal::DiskFailed { why }
            }
        }
    }

    /// Does one step of the store's background work. Returns true if there is more to do soon.
    pub fn housekeep(&mut self, storage: &mut dyn Storage) -> bool {
        let before = storage.damaged();
        let more = self.failure.is_none() && storage.housekeep();
        self.note_scrubbed(storage.damaged().saturating_sub(before));
        more
    }

    /// Counts records that a scrub step found damaged, which invalidates the remembered watermarks.
    pub fn note_scrubbed(&mut self, damaged: u64) {
        if damaged > 0 {
            self.damages += damaged;
            self.watermarks.clear();
        }
    }

    /// A new batch. There is one at a time; it must be committed or dropped before anything is
    /// read.
    pub fn batch<'a>(&self, storage: &'a mut dyn Storage) -> CommandBatch<'a> {
        CommandBatch::new(storage, self.state)
    }

    /// Decides one command and keeps the answer in `batch` until [`Unit::commit`] (U1).
    pub fn admit(&mut self, batch: &mut CommandBatch<'_>, asked: PreparedCommand) {
        let reply = match self.check_disk() {
            Ok(()) => self.decide(batch, asked),
            Err(refusal) => PendingReply::Ready(Err(refusal)),
        };
        batch.replies.push(reply);
    }

    fn decide(&mut self, batch: &mut CommandBatch<'_>, asked: PreparedCommand) -> PendingReply {
        if !stores(&asked.command) {
            batch.storeless.push((batch.replies.len(), asked.clone()));
        }
        let PreparedCommand {
            term,
            command,
            payload,
            confirmed,
        } = asked;
        PendingReply::Ready(match command {
            UnitRequest::Write { kind, slices } => self.write(batch, term, kind, &slices, &payload),
            UnitRequest::Fill(fill) => self.fill(batch, term, &fill),
            UnitRequest::Seal => match seal(batch, term, confirmed) {
                Ok(()) => return PendingReply::Sealed,
                Err(refusal) => Err(refusal),
            },
            UnitRequest::Announce { start, writes } => announce(batch, term, start, writes),
            UnitRequest::Fence { spans, end } => self.fence(batch, term, &spans, end),
            UnitRequest::Trim { to, watermark } => trim(batch, term, to, watermark),
            UnitRequest::TrimStreams { trims, watermark } => {
                batch.trim_streams(term, trims, watermark)
            }
            UnitRequest::LearnTrims { trims } => batch.learn_trims(term, trims),
            UnitRequest::CopyTombstones { spans } => batch.copy_tombstones(term, &spans),
            UnitRequest::ForgetStreams { trims, check_only } => {
                batch.forget_streams(term, trims, check_only)
            }
            UnitRequest::Probe => {
                batch.changes.push(StorageChange::Probe);
                Ok(UnitReply::Probed)
            }
            UnitRequest::Read { .. }
            | UnitRequest::Watermark { .. }
            | UnitRequest::StreamTails { .. }
            | UnitRequest::StreamPositions { .. }
            | UnitRequest::Lacking { .. }
            | UnitRequest::Missing { .. }
            | UnitRequest::Outline { .. }
            | UnitRequest::Reset { .. }
            | UnitRequest::Rewind { .. }
            | UnitRequest::CheckDirectory { .. }
            | UnitRequest::StreamTrims { .. }
            | UnitRequest::StreamUsage { .. }
            | UnitRequest::StreamShares { .. }
            | UnitRequest::StreamBytes { .. }
            | UnitRequest::LearnStreams { .. }
            | UnitRequest::WriteVouched(_)
            | UnitRequest::Unused { .. }
            | UnitRequest::Post { .. }
            | UnitRequest::Place { .. } => Err(Refusal::malformed("not a command")),
        })
    }

    /// Makes `batch` durable and returns the answers in the order of admission (U1).
    pub fn commit(&mut self, batch: CommandBatch<'_>) -> Vec<Result<UnitReply, Refusal>> {
        let (pending, storage) = self.begin_commit(batch);
        self.finish_commit(storage, pending.write())
    }

    /// The first step of [`Unit::commit`]. Until [`Unit::finish_commit`], the unit may only answer
    /// queries. They see the state before the batch, as if that were still in the queue (U4).
    pub fn begin_commit<'a>(
        &self,
        mut batch: CommandBatch<'a>,
    ) -> (PendingCommit, &'a mut dyn Storage) {
        let pending = self.pending_watermark;
        if !batch.is_empty() && pending > batch.state.saved_watermark {
            batch.state.saved_watermark = pending;
            batch.changes.push(StorageChange::Watermark(pending));
        }
        batch.begin_commit()
    }

    /// The last step of [`Unit::commit`].
    pub fn finish_commit(
        &mut self,
        storage: &mut dyn Storage,
        commit: WrittenCommit,
    ) -> Vec<Result<UnitReply, Refusal>> {
        let WrittenCommit { batch, written } = commit;
        match written.map_or(Ok(()), |it| storage.finish_commit(&batch.changes, it?)) {
            Ok(()) => {
                let is_announced = self.state.announced != batch.state.announced;
                self.state = batch.state;
                self.fences.drop_held(batch.stored.into_iter());
                self.check(storage);
                if is_announced && storage.durable().lacks {
                    // If this fails, the loss is reported and accounted for again.
                    let _ = storage.accept_lacking();
                }
                batch
                    .replies
                    .into_iter()
                    .map(|reply| self.finish(storage, reply))
                    .collect()
            }
            Err(CommitError::Full) => self.commit_storeless(storage, batch),
            Err(error @ CommitError::Failed(_)) => {
                self.state.member_from = None;
                let refused = Err(self.refuse(error));
                batch.replies.into_iter().map(|_| refused.clone()).collect()
            }
        }
    }

    /// U11: decides the commands that store nothing again, without those that need space.
    fn commit_storeless(
        &mut self,
        storage: &mut dyn Storage,
        batch: DecidedBatch,
    ) -> Vec<Result<UnitReply, Refusal>> {
        let mut answers = vec![Err(Refusal::DiskFull); batch.replies.len()];
        if batch.stored.is_empty() {
            return answers;
        }

        let mut again = self.batch(storage);
        let mut indexes = Vec::new();
        for (index, asked) in batch.storeless {
            indexes.push(index);
            self.admit(&mut again, asked);
        }
        let replies = self.commit(again);
        for (index, reply) in indexes.into_iter().zip(replies) {
            answers[index] = reply;
        }
        answers
    }

    fn finish(&self, storage: &dyn Storage, reply: PendingReply) -> Result<UnitReply, Refusal> {
        match reply {
            PendingReply::Ready(reply) => reply,
            PendingReply::Sealed => Ok(UnitReply::Sealed(self.sealed(storage).into())),
        }
    }

    /// The answer to a durable seal, which includes everything admitted before it (U1, U4).
    fn sealed(&self, storage: &dyn Storage) -> SealReply {
        let state = &self.state;
        SealReply {
            identity: self.identity,
            incarnation: self.incarnation,
            end: state.end,
            trimmed: state.trimmed,
            member_from: state.member_from,
            synced: !storage.durable().lacks,
            watermark: state.saved_watermark,
            held: storage.held(state.saved_watermark.max(state.trimmed), HELD_MAX),
            announced: state.announced,
        }
    }

    /// Asserts that unit and store agree on the durable state.
    fn check(&self, storage: &dyn Storage) {
        debug_assert!(
            {
                let (state, durable) = (&self.state, storage.durable());
                (state.term, state.trimmed) == (durable.term, durable.trimmed)
                    && (state.blank, state.saved_watermark) == (durable.blank, durable.watermark)
            },
            "U1: {:?} is not {:?}",
            self.state,
            storage.durable()
        );
    }

    /// Notes a damaged position, which invalidates the watermarks above it.
    fn note_damage(&mut self, position: Position) {
        self.damages += 1;
        self.watermarks.retain(|(_, cached)| *cached <= position);
    }
}

/// Ends all terms below `term`. Idempotent, since the answer to a seal may be lost (U2).
fn seal(batch: &mut CommandBatch<'_>, term: Term, confirmed: bool) -> Result<(), Refusal> {
    let current = batch.state.term;
    if term < current {
        return Err(stale(term, current));
    }
    if term > current.next() && !confirmed {
        let asked = term;
        return Err(Refusal::TermJump { asked, current });
    }
    batch.state.sealed = true;
    if term > current {
        batch.state.term = term;
        batch.state.blank = false;
        batch.changes.push(StorageChange::Term(term));
    }
    Ok(())
}

/// Records that the decided layout of `term` lists this incarnation and opens its segment at
/// `start` (U6).
fn announce(
    batch: &mut CommandBatch<'_>,
    term: Term,
    start: Position,
    writes: WriteMode,
) -> Result<UnitReply, Refusal> {
    batch.state.check_term(term)?;
    match batch.state.announced {
        Some((announced, _)) if announced == term && batch.state.writes != writes => {
            let why = format!("term {term} was announced with the other kind of writes");
            return Err(Refusal::malformed(why));
        }
        Some((announced, earlier)) if announced == term && earlier != start => {
            let why = format!("term {term} was announced to open at {earlier}, not {start}");
            return Err(Refusal::malformed(why));
        }
        Some((announced, _)) if announced == term => {}
        Some(_) | None if batch.state.blank || batch.state.sealed => {}
        Some(_) | None => {
            let why = format!(
                "this incarnation was not sealed in term {term}, so no layout of that term lists it; start a new term"
            );
            return Err(Refusal::malformed(why));
        }
    }

    if batch.state.blank {
        batch.state.blank = false;
        batch.changes.push(StorageChange::Listed);
    }
    batch.state.announced = Some((term, start));
    batch.state.writes = writes;
    batch.state.member_from.get_or_insert(start);
    Ok(UnitReply::Announced)
}

/// Trims below `to`, as far as U8 allows.
fn trim(
    batch: &mut CommandBatch<'_>,
    term: Term,
    to: Position,
    watermark: Position,
) -> Result<UnitReply, Refusal> {
    let state = batch.state;
    state.check_term(term)?;
    let known = state.known_end();
    let limit = watermark.min(known);
    if to > limit.max(state.trimmed) {
        return Err(Refusal::AboveWatermark { asked: to, limit });
    }

    if to > state.trimmed {
        batch.state.trimmed = to;
        batch.state.blank = false;
        batch.changes.push(StorageChange::Trim(to));
    }
    batch.state.client_watermark = state.client_watermark.max(limit);
    if limit > state.saved_watermark {
        batch.state.saved_watermark = limit;
        batch.state.blank = false;
        batch.changes.push(StorageChange::Watermark(limit));
    }
    Ok(UnitReply::Trimmed(batch.state.trimmed))
}
