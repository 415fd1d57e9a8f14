//! Rules of the protocol that can be removed, one at a time, to show what each prevents.
//!
//! A guard is named after the rule that it enforces. Without it, the model is the naive protocol
//! that one would write in a hurry; the tests show how that fails.
//!
//! Numbers are those of the rules in `docs/design/protocol.md`. PAR rules apply to parallel
//! writes only.

/// One rule.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Guard {
    /// 3.3 A mutating request needs exactly the unit's term.
    WriteNeedsTerm,
    /// 3.3 A request of an older term returns an entry only if it was decided in that term or
    /// before.
    ReadChecksEntryTerm,
    /// 3.3 A request names the incarnation for which it is meant.
    RequestNamesIncarnation,
    /// 3.3 A unit answers "unwritten" in its own term only.
    UnwrittenNeedsTerm,
    /// 3.4 A unit that may have lost an entry does not answer "unwritten".
    UnknownIsNotUnwritten,
    /// 3.4 A unit refuses fills and completions of unknown positions.
    UnknownRefusesFills,
    /// 3.4 An unknown position is resolved in a later term than the one in which it arose.
    UnknownWaitsForLaterTerm,
    /// 3.6 A restarted unit takes no part until a later term lists it.
    RestartedWaitsForListing,
    /// 3.6 A restore follows the decision of the term in which it writes.
    RestoreFollowsDecision,
    /// 3.6 A restore goes down the whole chain, head first.
    RestoreHeadFirst,
    /// 3.6 An unknown position is filled only after every listed unit has answered.
    RestoreAsksEveryUnit,
    /// 4.4 A token is valid in its own term only.
    TokenInOwnTerm,
    /// 4.4 A stale token is compared with the segment start of the *next* term.
    StartOfNextTerm,
    /// 4.4 It is not compared with the start of the newest term. (Not needed for safety: starts
    /// only rise.)
    NextNotNewest,
    /// 5.4 "Unwritten" from a unit counts only after the term is confirmed.
    AbsenceConfirmed,
    /// 6.3 Every unit that can be sealed and is listed has been sealed at the new term.
    ListedIsSealed,
    /// 6.3 The open chain has a complete unit, or all of its units answered.
    SurvivorIsComplete,
    /// 6.3 A restarted unit that knows of a loss does not count as complete.
    KnownLossIsDistrusted,
    /// 6.3 It stays incomplete for the positions of that time, though it reports its loss only
    /// once.
    LayoutRemembersLoss,
    /// 6.3 A closed chain drops a silent unit only if a complete one stays.
    ClosedKeepsIncomplete,
    /// 6.4 The new start is above everything that a sealed unit holds.
    StartAboveHeld,
    /// 6.8 A closed range is copied from units that have resolved it.
    CopyFollowsResolving,
    /// 6.8 A unit is listed for a closed range only if it holds all of it.
    ListedIsWhole,
    /// 6.8 A unit does not answer "unwritten" below the position at which it joined. (Not needed
    /// for safety: it is not asked before it is listed.)
    JoinerKnowsSince,
    /// 6.8 A removed unit returns as a new one, empty or rewound.
    LeaverComesBackEmpty,
    /// 6.8b A removed unit is sealed before its entries are compared with the log.
    ProofFollowsSeal,
    /// 6.8b It keeps nothing from the start of the first term that opened without it.
    RewindDropsLaterTerms,
    /// 6.8b It keeps nothing from the first position at which the log has another kind of entry.
    ProofComparesKinds,
    /// 6.8c A learner gets only entries that all units of their chain hold.
    LearnerGetsDecided,
    /// 6.4 The new start is at or above every trim point.
    StartAboveTrim,
    /// 6.4 The new start is at or above the start before it.
    StartAbovePrevious,
    /// 6.4 The new start is at or above the sealed sequencer's counter. (Not needed for safety.)
    StartAboveCounter,
    /// 7.1 A restarted sequencer issues nothing until a new term names it.
    SequencerWaitsForTerm,
    /// 7.2 Stream tails are read from every sealed unit of the decided layout.
    BootstrapAsksEveryUnit,
    /// 7.3 `end()` is confirmed by a majority after the counter was read.
    EndConfirmed,
    /// 8.1 Where a listed unit was silent at bootstrap, backpointers say unknown.
    BackpointersSayUnknown,
    /// 4.4 A sequencer issues nothing while the open chain has fewer units than `min-replicas`.
    ShortChainIssuesNothing,
    /// 4.4 A record that a resolution finds is acknowledged only once its chain has `min-replicas`
    /// units.
    ResolvedWaitsForCopies,
    /// 4.6 A resume appends the records that are proved absent, not all from the first of them on.
    ResumeJudgesEachRecord,
    /// 4.6 Records that a resume appends carry their number in the input. A later resume reads the
    /// numbers, and does not count the records.
    ResumedCarryNumbers,
    /// 6.3a No change leaves the open chain below `min-replicas`, unless other units can join next.
    ChangeKeepsMinimum,
    /// 6.3a Those units count only if they can be emptied: no unit that stays listed is silent.
    JoinersCanBeEmptied,
    /// 6.8 While the open chain is below `min-replicas`, removed units return without the timer.
    RemovedReturnAtOnce,
    /// 6.8 A unit of closed segments only is freed if its chains keep as many units as the open
    /// chain has. They need not keep their full number.
    FreedForShortChain,
    /// 6.8 That holds until the open chain has its full length, not only `min-replicas` units.
    FreedUntilFull,
    /// 6.3 With `trust-restarted=never` no restarted unit is complete: the whole chain must answer.
    /// (The main model has this as the setting `trust_restarted`.)
    RestartedWaitForAll,
    /// 6.3 With `trust-restarted=same-boot`, one unit that has rebooted voids the trust in all.
    RebootVoidsTrust,
    /// 6.2b A proposer checks that the change can succeed before it prepares or seals anything.
    CheckPrecedesPrepare,
    /// 6.2b It makes its checks even if it only finishes a layout that a server has accepted.
    CheckPrecedesFinishing,
    /// 6.2b If a unit is in a later term than the quorum knows, a proposer waits for all layout
    /// servers, unless one that answers remembers a promise for the next term.
    LaterTermNeedsPromise,
    /// PAR-1 An append is acknowledged only after the last unit has it.
    AcknowledgedByAll,
    /// PAR-2 A slice with a fenced position is refused as a whole.
    SliceIsWhole,
    /// PAR-3 A fence binds the writer of the position, whatever kind of write it sends.
    FenceBindsWriter,
    /// PAR-3 A fence is answered after every write that the unit admitted before it.
    FenceBehindWrites,
    /// PAR-4 Junk is written only after the units below the head were fenced, too.
    FillAsksBelowHead,
    /// PAR-4 Junk is written only after the last unit has answered.
    FillWaitsForLast,
    /// PAR-5 In the open segment a unit accepts junk only where it is fenced.
    FillNeedsFence,
    /// PAR-5 A unit never accepts junk as the deciding write of a client that knows no fences.
    FillDecidesNothing,
    /// PAR-7 After its term, each record of a slice is judged by its own position.
    RecordsJudgedAlone,
    /// PAR-8 A reader believes no single unit, not even the tail.
    ReadAsksEveryUnit,
    /// PAR-8 A reader waits for the last unit.
    ReadWaitsForLast,
    /// PAR-9 A watermark covers what all units hold, not what one of them holds.
    WatermarkOverAllUnits,
    /// PAR-9 A watermark is believed in its own term and later ones, not in earlier ones.
    WatermarkOfTerm,
    /// PAR-10 The new start is above what units below the head hold, too.
    StartAboveFollowers,
    /// PAR-11 A write that was refused for want of room never arrives again.
    RefusalIsFinal,
    /// PAR-12 Where some readers believe the tail, resolvers write in the order of the chain.
    ResolveInOrder,
    /// PAR-13 A segment that was opened for parallel writes keeps their rules in all later terms.
    SegmentKeepsMode,
    /// GC-1 A stream's trim point does not pass the watermark.
    StreamTrimBelowWatermark,
    /// GC-2 A trim point is durable at a unit before the unit acts on it.
    TrimPointIsDurable,
    /// GC-2 A unit ignores a trim point below the one that it has.
    TrimPointsOnlyRise,
    /// GC-2 A trim returns once all listed units have confirmed it.
    TrimWaitsForAllUnits,
    /// GC-2 These confirmations are of one term.
    TrimInOneTerm,
    /// GC-3 A record is collected only if all its streams are trimmed past it.
    DeadInAllStreams,
    /// GC-4 A tombstone is stored, and never inferred from the absence of an entry.
    TombstoneIsStored,
    /// GC-4 A unit that has lost its trim points no longer trusts its tombstones.
    TombstonesNeedTrimPoints,
    /// GC-5 A tombstone refuses writes and fills.
    TombstoneRefusesWrites,
    /// GC-6 Recovery and healing copy a tombstone like any entry.
    TombstonesAreCopied,
    /// GC-6 A copier fetches the source's trim points after it has read the entries.
    TrimPointsFetchedLast,
    /// GC-6 It sends them to the target before the entries.
    TrimPointsSentFirst,
    /// GC-6 It starts over in a new term.
    CopyInOneTerm,
    /// GC-7 A restarted or new unit gives no listing before it has the trim points of its chain.
    JoinerLearnsTrimPoints,
    /// GC-8 The trim point of a unit that lacks the position says nothing about a tombstone.
    LackingUnitExplainsNothing,
    /// GC-8 The reader asks for the trim point after it has read the tombstone.
    ReaderAsksAfterReading,
    /// GC-8 It asks the unit that has the tombstone.
    ReaderAsksSameUnit,
    /// GC-8 Both requests are of one term.
    ReaderAsksInOneTerm,
    /// GC-8 A record of the stream where another unit has a tombstone proves a trim.
    OwnRecordProvesTrim,
    /// GC-8 Any other tombstone says nothing about the stream.
    ForeignTombstoneIsSkipped,
    /// GC-9 An append whose position has a tombstone stays unknown.
    CollectedStaysUnknown,
    /// GC-10 A deleted stream is forgotten only once its records are collected.
    ForgetAfterLastRecord,
    /// GC-10 All listed units must report that.
    ForgetAsksAllUnits,
    /// GC-10 A unit that lacks an entry gives no such report: a copy may bring a record.
    ForgetOnlyIfComplete,
    /// GC-10 These reports are of one term.
    ReportsOfOneTerm,
    /// GC-11 A transaction is also in the streams of the objects that it only reads.
    TransactionJoinsReadStreams,
    /// GC-11 The outcomes of transactions that read an object are published before its snapshot.
    OutcomesPrecedeSnapshot,
    /// GC-12 A mirror or backup takes trim points once it has all that the source had with them.
    CopyTrimsAfterSnapshots,
    /// GC-12 Its copier fetches the source's end after the trim points.
    EndFetchedLast,
    /// GC-13 A copy that needs trim points sooner is first marked as inconsistent.
    OvertakenCopyIsMarked,
    /// SNAP-1 A manifest is void if an earlier one is as of a later position.
    SnapshotPositionRises,
    /// SNAP-1 A manifest is void if its lowest part lies below that of an earlier one.
    SnapshotPartsRise,
    /// SNAP-1 The stream of manifests is trimmed only to a valid one.
    ManifestsTrimmedToValid,
    /// 10.2 The writer votes to commit only after all holds.
    HoldsPrecedeCommit,
    /// 10.3 All shares are written before the home is trimmed.
    SharesPrecedeTrim,
    /// 10.3 Votes decide nothing once the beginning is trimmed.
    VotesNeedBegin,
    /// 10.3 A replica that finds the home trimmed looks for its share again.
    ShareIsSoughtAgain,
    /// VOUCH-1 A unit stores an untrusted client's slice only with a voucher.
    WriteNeedsVoucher,
    /// VOUCH-1 A voucher is valid only in its term.
    VoucherInOwnTerm,
    /// VOUCH-1 A voucher covers the time.
    VoucherCoversTime,
    /// VOUCH-1 A repeated request for a token (PAR-14) gets no voucher for other records.
    OneVoucherPerSlice,
    /// VOUCH-1 A request with another client's stamp gets no voucher for that client's token.
    StampBelongsToCaller,
    /// VOUCH-2 A voucher covers the digests of the records.
    VoucherCoversDigests,
    /// VOUCH-3 Only the units that a voucher names accept it.
    VoucherNamesUnits,
    /// VOUCH-3 In a parallel chain a voucher allows only a deciding write.
    ParallelVoucherDecides,
    /// VOUCH-4 In a head-to-tail chain the sequencer's voucher is valid only at the head.
    VoucherStartsAtHead,
    /// VOUCH-4 A unit returns the voucher for the next only if it holds the slice.
    NextVoucherNeedsStore,
    /// VOUCH-5 Untrusted clients do not fence, fill or complete.
    OnlyTrustedResolve,
    /// 6.11 A client follows a later layout only if that continues its own.
    ClientKeepsHistory,
    /// 6.11 A layout server takes a layout only on top of the one that it was made from.
    LayoutsAreChained,
    /// 6.11 A restarted or removed unit proves which records it holds.
    UnitProvesRecords,
    /// 6.10 A machine's own copy comes before a new unit.
    OwnCopyComesFirst,
    /// TRUST-10 A machine shows a new key only once the record has pinned it.
    KeyPinnedBeforeUse,
    /// TRUST-10 The key before it stays accepted.
    FormerKeyStays,
    /// TRUST-10 That key is dropped only after its machine has confirmed the new one.
    DropNeedsConfirmedKeys,
    /// TRUST-10 A report brings no new key once its authority is retired.
    NewKeyNeedsTrustedAuthority,
    /// TRUST-3 The removal of a machine makes a new authority due.
    RemovalNeedsAuthority,
    /// TRUST-3 An authority is added only while its maker is a member.
    MakerIsMember,
    /// TRUST-9 A request for keys is checked against the newest record.
    GiverReadsNewestRecord,
    /// TRUST-9 The answer has no later authority than that record.
    GivenKeyWasChecked,
    /// Local copies are freed only below the end of a committed manifest.
    OffloadFollowsCommit,
    /// An archiver downloads the chunks of records before it frees their local copies.
    OffloadNeedsReadableChunks,
    /// A chunk that replaces others is downloaded before its commit.
    RewriteIsReadBack,
    /// An archiver takes the units' point for a trim only if it lies above the offload point.
    OffloadIsNoTrim,
    /// An archiver reads the offload point after the units' point.
    PointsReadAfterUnits,
    /// An archive that has the only copy of a live record cannot be disabled.
    DisableKeepsTieredRecords,
    /// An offload has no effect if the archive's place has changed since the chunks were read.
    OffloadNamesPlace,
    /// A reader whose index ends below a tombstone reads the newest manifest.
    ShortIndexIsRenewed,
    /// A reader reports a loss only if the newest manifest names the chunk that has failed.
    FailedChunkIsSoughtAgain,
    /// An archiver lists the holds after its commit, and deletes no held chunk.
    HeldChunksStay,
    /// A restored copy checks that the newest manifest has its chunks after it has held them.
    HoldIsConfirmed,
    /// A return: a removed unit drops all from the start of the first term that it has missed.
    ReissuedIsDropped,
    /// A return: a learner drops all from the start of the term after that of its last record, if
    /// that record lies there.
    LastRecordBoundsCopies,
    /// A return: a learner is compared again in each term, before it gets a copy or is listed.
    ComparedInEachTerm,
    /// A return: a learner is listed only with entries at the same positions as a unit that stays.
    LearnerIsEqual,
    /// A return: that is the last of those units.
    SourceIsLast,
}

impl Guard {
    /// All guards.
    pub const EACH: &[Guard] = &[
        Guard::WriteNeedsTerm,
        Guard::ReadChecksEntryTerm,
        Guard::RequestNamesIncarnation,
        Guard::UnwrittenNeedsTerm,
        Guard::UnknownIsNotUnwritten,
        Guard::UnknownRefusesFills,
        Guard::UnknownWaitsForLaterTerm,
        Guard::RestartedWaitsForListing,
        Guard::RestoreFollowsDecision,
        Guard::RestoreHeadFirst,
        Guard::RestoreAsksEveryUnit,
        Guard::TokenInOwnTerm,
        Guard::StartOfNextTerm,
        Guard::NextNotNewest,
        Guard::AbsenceConfirmed,
        Guard::ListedIsSealed,
        Guard::SurvivorIsComplete,
        Guard::KnownLossIsDistrusted,
        Guard::LayoutRemembersLoss,
        Guard::ClosedKeepsIncomplete,
        Guard::StartAboveHeld,
        Guard::CopyFollowsResolving,
        Guard::ListedIsWhole,
        Guard::JoinerKnowsSince,
        Guard::LeaverComesBackEmpty,
        Guard::ProofFollowsSeal,
        Guard::RewindDropsLaterTerms,
        Guard::ProofComparesKinds,
        Guard::LearnerGetsDecided,
        Guard::StartAboveTrim,
        Guard::StartAbovePrevious,
        Guard::StartAboveCounter,
        Guard::SequencerWaitsForTerm,
        Guard::BootstrapAsksEveryUnit,
        Guard::EndConfirmed,
        Guard::BackpointersSayUnknown,
        Guard::ShortChainIssuesNothing,
        Guard::ResolvedWaitsForCopies,
        Guard::ResumeJudgesEachRecord,
        Guard::ResumedCarryNumbers,
        Guard::ChangeKeepsMinimum,
        Guard::JoinersCanBeEmptied,
        Guard::RemovedReturnAtOnce,
        Guard::FreedForShortChain,
        Guard::FreedUntilFull,
        Guard::RestartedWaitForAll,
        Guard::RebootVoidsTrust,
        Guard::CheckPrecedesPrepare,
        Guard::CheckPrecedesFinishing,
        Guard::LaterTermNeedsPromise,
        Guard::AcknowledgedByAll,
        Guard::SliceIsWhole,
        Guard::FenceBindsWriter,
        Guard::FenceBehindWrites,
        Guard::FillAsksBelowHead,
        Guard::FillWaitsForLast,
        Guard::FillNeedsFence,
        Guard::FillDecidesNothing,
        Guard::RecordsJudgedAlone,
        Guard::ReadAsksEveryUnit,
        Guard::ReadWaitsForLast,
        Guard::WatermarkOverAllUnits,
        Guard::WatermarkOfTerm,
        Guard::StartAboveFollowers,
        Guard::RefusalIsFinal,
        Guard::ResolveInOrder,
        Guard::SegmentKeepsMode,
        Guard::StreamTrimBelowWatermark,
        Guard::TrimPointIsDurable,
        Guard::TrimPointsOnlyRise,
        Guard::TrimWaitsForAllUnits,
        Guard::TrimInOneTerm,
        Guard::DeadInAllStreams,
        Guard::TombstoneIsStored,
        Guard::TombstonesNeedTrimPoints,
        Guard::TombstoneRefusesWrites,
        Guard::TombstonesAreCopied,
        Guard::TrimPointsFetchedLast,
        Guard::TrimPointsSentFirst,
        Guard::CopyInOneTerm,
        Guard::JoinerLearnsTrimPoints,
        Guard::LackingUnitExplainsNothing,
        Guard::ReaderAsksAfterReading,
        Guard::ReaderAsksSameUnit,
        Guard::ReaderAsksInOneTerm,
        Guard::OwnRecordProvesTrim,
        Guard::ForeignTombstoneIsSkipped,
        Guard::CollectedStaysUnknown,
        Guard::ForgetAfterLastRecord,
        Guard::ForgetAsksAllUnits,
        Guard::ForgetOnlyIfComplete,
        Guard::ReportsOfOneTerm,
        Guard::TransactionJoinsReadStreams,
        Guard::OutcomesPrecedeSnapshot,
        Guard::CopyTrimsAfterSnapshots,
        Guard::EndFetchedLast,
        Guard::OvertakenCopyIsMarked,
        Guard::SnapshotPositionRises,
        Guard::SnapshotPartsRise,
        Guard::ManifestsTrimmedToValid,
        Guard::HoldsPrecedeCommit,
        Guard::SharesPrecedeTrim,
        Guard::VotesNeedBegin,
        Guard::ShareIsSoughtAgain,
        Guard::WriteNeedsVoucher,
        Guard::VoucherInOwnTerm,
        Guard::VoucherCoversTime,
        Guard::OneVoucherPerSlice,
        Guard::StampBelongsToCaller,
        Guard::VoucherCoversDigests,
        Guard::VoucherNamesUnits,
        Guard::ParallelVoucherDecides,
        Guard::VoucherStartsAtHead,
        Guard::NextVoucherNeedsStore,
        Guard::OnlyTrustedResolve,
        Guard::ClientKeepsHistory,
        Guard::LayoutsAreChained,
        Guard::UnitProvesRecords,
        Guard::OwnCopyComesFirst,
        Guard::KeyPinnedBeforeUse,
        Guard::FormerKeyStays,
        Guard::DropNeedsConfirmedKeys,
        Guard::NewKeyNeedsTrustedAuthority,
        Guard::RemovalNeedsAuthority,
        Guard::MakerIsMember,
        Guard::GiverReadsNewestRecord,
        Guard::GivenKeyWasChecked,
        Guard::OffloadFollowsCommit,
        Guard::OffloadNeedsReadableChunks,
        Guard::RewriteIsReadBack,
        Guard::OffloadIsNoTrim,
        Guard::PointsReadAfterUnits,
        Guard::DisableKeepsTieredRecords,
        Guard::OffloadNamesPlace,
        Guard::ShortIndexIsRenewed,
        Guard::FailedChunkIsSoughtAgain,
        Guard::HeldChunksStay,
        Guard::HoldIsConfirmed,
        Guard::ReissuedIsDropped,
        Guard::LastRecordBoundsCopies,
        Guard::ComparedInEachTerm,
        Guard::LearnerIsEqual,
        Guard::SourceIsLast,
    ];
}

/// The rules in force: all, or all but one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Guards {
    removed: Option<Guard>,
}

impl Guards {
    /// The complete protocol.
    pub const ALL: Guards = Guards { removed: None };

    /// The protocol without `guard`.
    pub fn without(guard: Guard) -> Guards {
        Guards {
            removed: Some(guard),
        }
    }

    /// True if `guard` is in force.
    pub fn hold(self, guard: Guard) -> bool {
        self.removed != Some(guard)
    }
}
