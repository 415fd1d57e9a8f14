//! The content of log units, and faults of their disks.

use std::collections::BTreeSet;

use milonga_logunit::storage::{FreeSpace, SlotContent, Storage};
use milonga_wire::{
    BatchSlice, Identity, Payload, Position, Reply, Request, UnitReply, UnitRequest, WriteKind,
    WriteOutcome,
};

use crate::{Cluster, Slot};

impl Cluster {
    /// Content of `position` on `unit`.
    pub fn slot(&self, unit: &str, position: u64) -> Option<Slot> {
        self.directory(unit).lock().slot(Position(position))
    }

    /// Time of the record at `position` on `unit`, in milliseconds since 1970.
    pub fn time_ms(&self, unit: &str, position: u64) -> u64 {
        match self.slot(unit, position) {
            Some(Slot::Data(head, _)) => head.time_ms,
            other => panic!("{unit} holds {other:?} at {position}"),
        }
    }

    /// Trim point of `unit`.
    pub fn trimmed(&self, unit: &str) -> Position {
        self.server(unit).describe().trimmed
    }

    /// Writes `record` to a free position of one unit, as a control client may.
    pub async fn write(&self, unit: &str, position: u64, record: Option<Slot>) {
        let Some(Slot::Data(head, payload)) = record else {
            panic!("{record:?} is no record");
        };
        let first = Position(position);
        let kind = if first < self.layout().open_segment().start {
            WriteKind::Copy
        } else {
            WriteKind::Follow
        };
        let slices = vec![BatchSlice {
            first,
            term: head.term,
            stamp: head.stamp,
            time_ms: head.time_ms,
            run: first,
            streams: head.streams,
            lengths: vec![head.len],
        }];
        let reply = self
            .command(unit, UnitRequest::Write { kind, slices }, payload)
            .await;
        assert_eq!(reply, UnitReply::Written(vec![WriteOutcome::Stored]));
    }

    /// Trims one unit, like a trim that has not reached the others yet. It stops at the end of the
    /// positions that the unit knows (U8).
    pub async fn trim(&self, unit: &str, to: u64) {
        let start = self.layout().open_segment().start;
        let to = Position(to).min(self.server(unit).describe().end.max(start));
        self.command(
            unit,
            UnitRequest::Trim { to, watermark: to },
            Payload::new(),
        )
        .await;
    }

    /// Sends an admin's request to `unit`, in the unit's term and past all rules. It must succeed.
    pub async fn command(&self, unit: &str, request: UnitRequest, payload: Payload) -> UnitReply {
        let answer = self.server(unit).send(Request::Unit(request), payload);
        match answer.await.unwrap().reply {
            Ok(Reply::Unit(reply)) => reply,
            other => panic!("{unit}: {other:?}"),
        }
    }

    /// Changes a position on the disk of `unit`, and leaves no sign of that.
    ///
    /// A unit that was just added or restarted starts on the changed disk. Any other keeps its end
    /// and the watermarks that it has computed, so a position beyond needs [`Cluster::write`].
    pub fn put(&self, unit: &str, position: u64, slot: Option<Slot>) {
        let Some(slot) = slot else {
            return self.lose(unit, [position]);
        };
        let server = self.server(unit);
        let is_visible = !server.was_called() || position < server.describe().end.0;
        assert!(is_visible, "{position} is beyond the end of {unit}");
        self.directory(unit).lock().put(Position(position), slot);
        self.repeat_unseen_start(unit);
    }

    /// Takes `positions` from the disk of `unit`, like a [`Cluster::put`] of nothing at each.
    pub fn lose(&self, unit: &str, positions: impl IntoIterator<Item = u64>) {
        let lost: BTreeSet<u64> = positions.into_iter().collect();
        self.directory(unit).lock().rewrite(|content| {
            content.entries.retain(|(at, _)| !lost.contains(&at.0));
            content.tombstones.retain(|at| !lost.contains(&at.0));
        });
        self.repeat_unseen_start(unit);
    }

    /// Starts the same incarnation of `unit` again, if no request has reached it yet.
    fn repeat_unseen_start(&self, unit: &str) {
        let server = self.server(unit);
        if !server.was_called() {
            self.start_unit(unit, server.seed, self.directory(unit));
        }
    }

    /// A bit of the record at `position` flips on the disk of `unit`, and a read meets it.
    pub fn damage(&self, unit: &str, position: u64) {
        if self.directory(unit).slot(Position(position)) == SlotContent::Damaged {
            return;
        }
        let directory = self.directory(unit);
        directory.damage(|| drop(directory.lock().slot(Position(position))));
    }

    /// [`Cluster::damage`] that no read has met yet, so the unit's description does not show it.
    pub fn damage_unnoticed(&self, unit: &str, position: u64) {
        let directory = self.directory(unit);
        let known = directory.lock().damaged();
        directory.damage(|| drop(directory.lock().slot(Position(position))));
        directory.lock().remount_knowing(&known);
    }

    /// The disk of `unit` fails under a probe: the unit says so, and refuses all changes.
    pub fn fail_disk(&self, unit: &str) {
        self.directory(unit).lock().fail_writes();
        self.server(unit).tell(Request::Unit(UnitRequest::Probe));
    }

    /// `unit` restarts on the directory of another server, with the same content.
    pub fn change_identity(&self, unit: &str) {
        let directory = self.directory(unit);
        let seed = self.number();
        let identity = Identity([seed as u8; 16]);
        directory
            .lock()
            .rewrite(|content| content.identity = identity);
        self.start_unit(unit, seed, directory);
    }

    /// The directory of `unit` shows that it held more once.
    pub fn lose_sync(&self, unit: &str) {
        let mut directory = self.directory(unit);
        directory.note_lacking(directory.durable().batch).unwrap();
    }

    /// `unit` restarts without its trim points and tombstones, on a disk that lied about it.
    pub fn forget_trim(&self, unit: &str) {
        self.directory(unit).lock().rewrite(|content| {
            content.trims.clear();
            content.tombstones.clear();
            content.state.trimmed = Position::FIRST;
            content.state.watermark = Position::FIRST;
        });
        self.restart_unit(unit);
    }

    /// `unit` has no room for records any more, or has some again.
    pub fn full(&self, unit: &str, is_full: bool) {
        self.set_room(
            unit,
            if is_full {
                FreeSpace::Little
            } else {
                FreeSpace::Plenty
            },
        );
    }

    /// Bulk writers have filled the disk of `unit`. It takes records of the other classes.
    pub fn refuse_bulk(&self, unit: &str) {
        self.set_room(unit, FreeSpace::Essential);
    }

    /// Like [`Cluster::refuse_bulk`], and `unit` reports so many free bytes.
    pub fn refuse_bulk_with(&self, unit: &str, free_bytes: u64) {
        self.directory(unit).lock().writable_bytes = Some(free_bytes);
        self.refuse_bulk(unit);
    }

    /// `unit` has only its reserve left.
    pub fn in_reserve(&self, unit: &str) {
        self.set_room(unit, FreeSpace::Reserve);
    }

    fn set_room(&self, unit: &str, room: FreeSpace) {
        self.directory(unit).lock().room = room;
        // Makes the unit look at its store, so that the next description is current.
        self.server(unit).describe();
    }
}
