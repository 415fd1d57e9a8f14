//! Trim points of streams: those that snapshots allow, and their decision in the log (GC-1).
//!
//! - R12 A trim point is decided by a transaction that reads the cursors, the pins and the
//!   retention. So one of those that comes first in the log is respected, and one that comes later
//!   finds the trim point.

use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_wire::{Position, StreamId, StreamTrim};

use super::holds::StreamHolds;
use super::survey::StreamSurvey;
use super::{RetentionError, RetentionPolicy, RetentionUpdate};
use crate::codec::ObjectId;
use crate::cursors::CursorsState;
use crate::snapshot::{self, ManifestList};
use crate::users::UsersState;
use crate::{Cursors, Object, PlayError, Transaction};

/// Proposals that one record decides.
const PROPOSALS_MAX: usize = 512;

/// Updates that take place together, unless something holds a stream of `lineage` below `limit`.
pub(super) struct TrimProposal {
    pub(super) lineage: Vec<StreamId>,
    pub(super) limit: Position,
    pub(super) update: RetentionUpdate,
}

impl RetentionPolicy {
    /// Returns the position below which a stream is trimmed, or is decided to be.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn trim_point(&self, stream: StreamId) -> BoxFuture<'_, Result<Position, PlayError>> {
        Box::pin(async move {
            let decided = self.read(|state| state.trim_point(stream)).await?;
            let log = self.log().with_archive_reads(true);
            Ok(decided.max(log.stream_trimmed(stream).await?))
        })
    }

    /// Decides the proposals that still hold (R12). Returns true if all did.
    pub(super) async fn decide(
        &self,
        survey: &StreamSurvey,
        proposals: &[TrimProposal],
    ) -> Result<bool, RetentionError> {
        let cursors = Cursors::of(self.objects());
        let mut decided = 0;
        for proposals in proposals.chunks(PROPOSALS_MAX) {
            let body = |txn: &mut Transaction<'_>| {
                let cursors = txn.read_part(&cursors, CursorsState::reach(), Clone::clone)?;
                if !txn.read(self, |it| it.has_same_limits(&survey.policy))? {
                    return Ok(0);
                }
                let holds = txn.read(self, |it| StreamHolds::new(&cursors, it))?;

                let mut count = 0;
                let mut trims = vec![];
                for proposal in proposals {
                    if holds.limit(&proposal.lineage, proposal.limit) == proposal.limit {
                        match &proposal.update {
                            RetentionUpdate::Trim(own) => trims.extend_from_slice(own),
                            other => txn.update(self, other),
                        }
                        count += 1;
                    }
                }

                // All caretakers propose the same, and a full disk has room for it only once.
                txn.read(self, |policy| {
                    trims.retain(|trim| trim.to > policy.trim_point(trim.stream));
                })?;
                if !trims.is_empty() {
                    txn.update(self, &RetentionUpdate::Trim(trims));
                }
                Ok::<_, PlayError>(count)
            };
            decided += Box::pin(self.objects().transact(body)).await?.value;
        }
        Ok(decided == proposals.len())
    }
}

/// The manifests of an object that count for trims below a limit.
pub(super) struct UsableSnapshots {
    list: ManifestList,
    /// The first manifest that counts only for a higher limit.
    pub(super) next: Option<Position>,
}

impl UsableSnapshots {
    pub(super) async fn below(
        log: &Log,
        object: &ObjectId,
        limit: Position,
    ) -> Result<Self, PlayError> {
        let mut list = snapshot::list(log, object).await?;
        if let Some(why) = list.gap() {
            return Err(why);
        }
        let next = list.all.range(limit..).next().map(|(at, _)| *at);
        list.all
            .retain(|at, manifest| *at < limit || manifest.is_past);
        Ok(Self { list, next })
    }

    /// The position below which they need no update.
    pub(super) fn lowest_update(&self) -> Option<Position> {
        let allowed = self.list.trims(Position(u64::MAX))?;
        Some(allowed.updates.to)
    }

    /// The position below which a replay needs no update, though the state may refer to some. Reads
    /// the snapshot that is then the only way to load the object (R9).
    pub(super) async fn checked_replay_start(&self, log: &Log) -> Result<Position, PlayError> {
        let Some(allowed) = self.list.trims(Position(u64::MAX)) else {
            return Ok(Position::FIRST);
        };

        let mut updates = allowed.updates;
        if self.list.all.values().all(|it| !it.is_past) {
            updates.to = self.list.all[&allowed.manifest].as_of;
        }
        self.check_intact(log, allowed.manifest, vec![updates])
            .await?;
        Ok(updates.to)
    }

    /// The trims that they allow, and that delete a record. Reads the snapshot that is then the
    /// only way to load the object (R9).
    pub(super) async fn checked_trims(
        &self,
        log: &Log,
        survey: &StreamSurvey,
    ) -> Result<Vec<StreamTrim>, PlayError> {
        let Some(allowed) = self.list.trims(Position(u64::MAX)) else {
            return Ok(vec![]);
        };

        // A reader that has all updates then lies above the trim point, however long it is idle.
        let mut updates = allowed.updates;
        if let Some(kept) = survey.kept(updates.stream) {
            updates.to = updates.to.min(kept.end);
        }

        let mut trims = vec![updates, allowed.manifests, allowed.parts];
        trims.retain(|trim| {
            survey
                .kept(trim.stream)
                .is_some_and(|kept| kept.start < trim.to)
        });
        self.check_intact(log, allowed.manifest, trims).await
    }

    /// Lowers trims of the users' streams to what their own snapshots allow. Any writer may have
    /// decided them (AUTH-42).
    pub(super) async fn limit_for_users(
        log: &Log,
        decided: &[StreamTrim],
    ) -> Result<Vec<StreamTrim>, PlayError> {
        let users = ObjectId {
            stream: UsersState::stream(),
            kind: UsersState::KIND.to_owned(),
        };
        let usable = Self::below(log, &users, Position(u64::MAX)).await?;
        let Some(allowed) = usable.list.trims(Position(u64::MAX)) else {
            return Ok(vec![]);
        };

        let lower = |StreamTrim { stream, to }| {
            let mut to = decided.iter().find(|it| it.stream == stream)?.to.min(to);
            if stream == allowed.manifests.stream {
                // SNAP-2.
                to = usable
                    .list
                    .valid()
                    .take_while(|(at, _)| *at <= to)
                    .last()?
                    .0;
            }
            Some(StreamTrim { stream, to })
        };
        let limits = [allowed.updates, allowed.manifests, allowed.parts];
        let trims = limits.into_iter().filter_map(lower).collect();
        usable.check_intact(log, allowed.manifest, trims).await
    }

    /// Returns `trims` if the snapshot at `position`, which allows them, can be read.
    async fn check_intact(
        &self,
        log: &Log,
        position: Position,
        trims: Vec<StreamTrim>,
    ) -> Result<Vec<StreamTrim>, PlayError> {
        if trims.is_empty() || snapshot::is_intact(log, &self.list.all[&position]).await? {
            return Ok(trims);
        }
        let why = "a part of it is missing; write another snapshot".to_owned();
        Err(PlayError::Snapshot {
            position,
            why: crate::ImageError { why },
        })
    }
}
