//! Tells whether anything has changed for users since the last copy.
//!
//! Front ends and the holders of leases append heartbeats all the time, which no restore needs.
//! Those wait for the next copy that has another reason.
//!
//! - ARCHIVE-3 A copy is left out only if each new record is known to be a heartbeat, and the trim
//!   points and the protections are the same. Any doubt, and any error, makes it due.

use std::collections::BTreeMap;

use milonga_client::{Entry, EntryKind, Log, Position, Span, StreamId, Unavailable};
use milonga_objects::inspect::{Inspector, RecordContent, RecordedWrite, leases_stream};
use milonga_objects::{Objects, PlayError};
use milonga_wire::Protections;

/// The records that one read asks for, and their bytes. The first one of a user ends the search.
const READ_RECORDS: usize = 256;
const READ_BYTES: usize = 16 << 10;

/// The part of a copy that can change without a record.
#[derive(Eq, PartialEq)]
pub(super) struct UnloggedState {
    trimmed: Position,
    stream_trims: BTreeMap<StreamId, Position>,
    protections: Option<Protections>,
}

impl UnloggedState {
    pub(super) async fn of(log: &Log) -> Result<Self, Unavailable> {
        Ok(Self {
            trimmed: log.trimmed().await?,
            stream_trims: log.stream_trims().await?,
            protections: Protections::of(&log.layout().await?.layout),
        })
    }
}

/// Watches the log for changes that a copy has to take.
pub(super) struct IdleWatch<'a> {
    objects: Objects,
    inspectors: &'a [Inspector],
    /// The state from before the last copy, and the end of the heartbeats that follow that.
    copied: Option<(UnloggedState, Position)>,
}

impl<'a> IdleWatch<'a> {
    /// It knows the heartbeats of the kinds of objects that have `inspectors`.
    pub(super) fn new(log: &Log, inspectors: &'a [Inspector]) -> Self {
        Self {
            objects: Objects::new(log),
            inspectors,
            copied: None,
        }
    }

    /// Notes a copy up to `end`, before which the log had this `state`.
    pub(super) fn note_copy(&mut self, state: Option<UnloggedState>, end: Position) {
        self.copied = state.map(|state| (state, end));
    }

    /// True if the last copy has all that users had changed before this call (ARCHIVE-3). The log
    /// has this `state` now.
    pub(super) async fn is_idle(&mut self, state: Option<&UnloggedState>) -> bool {
        let Some((before, start)) = self
            .copied
            .take()
            .filter(|(before, _)| Some(before) == state)
        else {
            return false;
        };
        let end = self.pass_heartbeats(start).await.ok().flatten();
        self.copied = end.map(|end| (before, end));
        end.is_some()
    }

    /// The end of the log, if it has only heartbeats from `start` on.
    async fn pass_heartbeats(&self, start: Position) -> Result<Option<Position>, PlayError> {
        let log = self.objects.log();
        let end = log.end().await?.counter;
        let mut kinds = None;

        let mut next = start;
        while next < end {
            let positions: Vec<_> = Span::new(next, end)
                .positions()
                .take(READ_RECORDS)
                .collect();
            for entry in log.read_first_of(&positions, READ_BYTES).await? {
                let Some(writes) = writes_of(&entry) else {
                    return Ok(None);
                };
                let kinds = match &mut kinds {
                    Some(kinds) => kinds,
                    None => kinds.insert(self.read_kinds().await?),
                };
                if !writes.iter().all(|write| is_heartbeat(write, kinds)) {
                    return Ok(None);
                }
                next = entry.position.next();
            }
        }
        Ok((next == end).then_some(end))
    }

    /// The inspector of each object that has one, by its stream.
    async fn read_kinds(&self) -> Result<BTreeMap<StreamId, Inspector>, PlayError> {
        let all = self.objects.all().await?.into_iter();
        let known = all.filter_map(|(_, object)| {
            let mut inspectors = self.inspectors.iter();
            let inspector = inspectors.find(|inspector| inspector.kind() == object.kind)?;
            Some((object.stream, *inspector))
        });
        Ok(known.collect())
    }
}

/// The updates of objects in `entry`; `None` if it may have anything else.
fn writes_of(entry: &Entry) -> Option<Vec<RecordedWrite>> {
    if matches!(entry.kind, EntryKind::Junk { .. }) {
        return Some(vec![]);
    }
    let content = RecordContent::parse(entry).filter(|content| !content.is_transaction)?;
    let mut writes = content.writes;
    // A renewal is in this stream, too, so that caretakers find its lease.
    writes.retain(|write| write.stream != leases_stream());
    (!writes.is_empty()).then_some(writes)
}

fn is_heartbeat(write: &RecordedWrite, kinds: &BTreeMap<StreamId, Inspector>) -> bool {
    let known = kinds.get(&write.stream).zip(write.update.as_ref());
    let effects = known.and_then(|(inspector, update)| inspector.describe(update));
    write.is_time_mark() || matches!(effects.as_deref(), Some([effect]) if effect.is_heartbeat)
}
