//! Events met during an exploration, to prove that a clean result is not vacuous.
//!
//! They are kept outside the states, which a history would multiply. They are no properties and
//! never stop a run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// An event that tests want to see.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Event {
    /// An append was acknowledged in a later term.
    AcknowledgedInLaterTerm,
    /// A unit refused a write of an older term.
    StaleWriteRefused,
    /// A stale token was proven not appended.
    StaleTokenNotAppended,
    /// A stale token turned out to be appended.
    StaleTokenAppended,
    /// The position of a stale token went to another append, or to junk.
    StaleTokenLost,
    /// A hole was filled at the head.
    HoleFilled,
    /// A unit below the head got a record from a completion.
    EntryCompleted,
    /// A unit got a record from a restore.
    EntryRestored,
    /// A unit got junk at an unknown position, and no unit held an entry.
    UnknownFilled,
    /// A restarted unit was listed by a later term.
    RestartedListed,
    /// A restarted unit was found complete again, and its `since` went down.
    RestartedWhole,
    /// A spare was listed.
    SpareListed,
    /// A unit was listed for a range that was closed before it joined.
    CopyListed,
    /// A range was left to units that received it as a copy.
    CopyAlone,
    /// A closed range lists only one unit.
    OneLeft,
    /// A position was copied.
    Copied,
    /// A removed unit kept an entry for its return.
    RewindKept,
    /// A removed unit dropped an entry before its return.
    RewindDropped,
    /// A rewound unit got an entry of the open segment while no layout listed it.
    LearntOpen,
    /// A silent unit stayed listed.
    SilentKept,
    /// A change was refused: there was no complete unit, and not all units of the chain answered.
    ChangeRefused,
    /// An open segment without entries was replaced.
    SegmentReplaced,
    /// A proposer's seals were useless, since another layout was decided.
    ProposerOutrun,
    /// A token had unknown backpointers.
    BackpointersUnknown,
    /// An old write arrived after its sender had continued.
    DuplicateArrived,
    /// A unit lost an acknowledged entry.
    AcknowledgedLost,
    /// A sequencer restarted while it was serving.
    SequencerRestarted,
    /// A client found its record on a chain with fewer units than `min-replicas`.
    FoundOnShortChain,
    /// A client found its record on a chain that had been too short, and was healed.
    FoundAfterHealing,
    /// A resume found a record of the first slice after one that is absent.
    InputSurvivedWithGap,
    /// The records that earlier resumes appended were no prefix of the absent ones.
    ResumeSurvivedWithGap,
    /// A change left the open chain below `min-replicas`, for other units to join.
    ChainLeftShort,
    /// A unit of closed segments only left them, to join the open chain.
    UnitFreed,
    /// A unit that was freed left an acknowledged record to a single other one.
    FreeingLeftOneCopy,
    /// After an older copy was put back, a quorum of layout servers lacked the newest layout.
    QuorumForgotLayout,
    /// A proposer had a quorum, and waited for a silent layout server.
    WaitedForLayoutServer,
    /// A fence kept a record out of a unit.
    WriterFenced,
    /// A resolver copied a record to a unit that lacked it.
    RecordCompleted,
    /// A resolver wrote junk after all units had answered that they hold nothing.
    JunkAgreed,
    /// Only some records of a slice were proven not appended.
    SlicePartlyAppended,
    /// A tombstone refused a late write, whose position had been filled.
    TombstoneRefusedWrite,
    /// A unit got a tombstone from another one.
    TombstoneCopied,
    /// A reader of a stream passed a tombstone, and went on.
    TombstoneSkipped,
    /// A reader found a tombstone at one unit, and the record at another.
    ReaderOvertaken,
    /// A unit dropped the trim point of a deleted stream.
    StreamForgotten,
    /// An object was trimmed past a transaction that read it, and wrote one without any snapshot.
    TrimmedWithoutPartner,
    /// A copy with tombstones of its source became consistent.
    OvertakenCopyCaughtUp,
    /// A manifest came after one that allowed the trim of its parts or updates.
    ManifestWasVoid,
    /// A hold came after its transaction was aborted and trimmed.
    LateHoldAborted,
    /// A write with a valid voucher met a fence or junk.
    VouchedWriteLost,
    /// The counter stepped back below a position that was issued.
    VoucherOutlivedPosition,
    /// An untrusted writer's record was read, and copied to a unit of another chain.
    VouchedRecordHealed,
    /// A machine of another history was set aside.
    HistorySetAside,
    /// A machine's report of a new key came after the retirement of its authority.
    ReportOvertaken,
    /// An archiver found that another had committed first.
    ArchiverLostCommit,
    /// A chunk with the only copy of a record was replaced.
    OnlyCopyRewritten,
    /// A reader was told that the archive has lost a record.
    LossNamed,
    /// All units refused a write for want of room.
    NoRoomAnywhere,
}

const EVENTS: usize = Event::NoRoomAnywhere as usize + 1;

/// Counts the events of an exploration. Clones share the counters.
#[derive(Clone, Debug)]
pub struct Witness {
    counts: Arc<[AtomicU64; EVENTS]>,
}

impl Default for Witness {
    fn default() -> Witness {
        Witness {
            counts: Arc::new([const { AtomicU64::new(0) }; EVENTS]),
        }
    }
}

impl Witness {
    /// Records `event`.
    pub fn saw(&self, event: Event) {
        self.counts[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Number of steps that recorded `event`.
    pub fn count(&self, event: Event) -> u64 {
        self.counts[event as usize].load(Ordering::Relaxed)
    }
}
