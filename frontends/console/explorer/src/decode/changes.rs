//! The changes of one event, within their limits. Pure.

use milonga_objects::inspect::{Effect, Subject};
use milonga_wire::Position;

use super::outcomes::ObjectOutcome;
use crate::api::page::Blob;
use crate::api::timeline::{Change, Outcome, TargetKind};
use crate::names::{KAFKA, NamedObject, ObjectScope};
use crate::paging::{KEY_BYTES_MAX, SCAN_BYTES_MAX, VALUE_BYTES_MAX};

/// A write of a record, and all that is known about it.
pub(super) struct WriteFacts<'a> {
    pub(super) object: &'a NamedObject,
    pub(super) position: Position,
    /// Its number among the record's writes to that object.
    pub(super) part: usize,
    pub(super) outcome: Outcome,
    pub(super) known: Option<&'a ObjectOutcome>,
    /// False for a viewer that may see only the records which a consumer still gets (EXPLORE-1).
    pub(super) shows_deleted: bool,
}

#[derive(Default)]
pub(super) struct ChangeList {
    pub(super) skip: usize,
    pub(super) limit: usize,
    pub(super) bytes_max: usize,
    pub(super) changes: Vec<Change>,
    pub(super) has_more: bool,
    /// True once any change was pushed, even one that was skipped.
    pub(super) is_visible: bool,
    /// True once a change was added that is not housekeeping.
    pub(super) is_notable: bool,
    /// The visible effects that the filter has matched.
    pub(super) matches: usize,
    pub(super) unpacked_bytes: usize,
}

impl ChangeList {
    pub(super) fn push(&mut self, change: impl FnOnce(usize) -> Change) {
        self.is_visible = true;
        if self.skip > 0 {
            self.skip -= 1;
        } else if self.changes.len() < self.limit {
            self.changes.push(change(self.bytes_max));
        } else {
            self.has_more = true;
        }
    }

    pub(super) fn add(&mut self, write: &WriteFacts<'_>, effect: &Effect) {
        self.is_notable |= !effect.is_housekeeping && !write.object.has_reserved_name();
        if let (milonga_store::topics::browse::PRODUCE, Some(batch)) =
            (effect.action, &effect.value)
        {
            let effect = Effect::whole(effect.action);
            if self.add_records(write, &effect, batch).is_none() {
                let effect = effect.with_detail(format!(
                    "a batch of {} bytes that was not unpacked",
                    batch.len()
                ));
                self.push(|bytes_max| change_of(write.object, &effect, write.outcome, bytes_max));
            }
            return;
        }

        let committed = write.known.and_then(|it| it.committed.get(&write.part));
        self.push(|bytes_max| Change {
            committed: committed.cloned().unwrap_or_default(),
            ..change_of(write.object, effect, write.outcome, bytes_max)
        });
    }

    /// True if no further batch is decompressed.
    fn is_exhausted(&self) -> bool {
        self.unpacked_bytes >= 2 * SCAN_BYTES_MAX || self.has_more
    }

    fn add_records(&mut self, write: &WriteFacts<'_>, effect: &Effect, batch: &[u8]) -> Option<()> {
        use milonga_store::topics::browse::UnpackedBatch;

        use crate::api::kafka::TransactionState;

        let ObjectScope::Topic {
            ref topic,
            partition: Some(partition),
            ..
        } = write.object.scope
        else {
            return None;
        };

        let batches = write.known.map_or(&[][..], |known| &known.batches);
        let indexed = batches.iter().find(|batch| batch.place().1 == write.part);
        if self.is_exhausted() || indexed.is_none() && !write.shows_deleted {
            return None;
        }

        let batch = UnpackedBatch::new(batch);
        self.unpacked_bytes += batch
            .as_ref()
            .map_or(SCAN_BYTES_MAX / 4, UnpackedBatch::bytes);
        let facts = crate::kafka::rows::BatchFacts {
            batch: &batch?,
            topic,
            partition,
            position: write.position,
            offset: write
                .known
                .and_then(|it| it.observations.get(write.part)?.number),
            indexed,
        };

        let mut records = facts.batch.records()?;
        if let Some(indexed) = indexed.filter(|_| !write.shows_deleted) {
            records.retain(|record| indexed.keeps(record.offset_delta()));
        }
        for record in records {
            self.push(|bytes_max| {
                let row = facts.row(&record, bytes_max);
                let is_aborted = row.transaction == Some(TransactionState::Aborted);
                let outcome = if is_aborted {
                    Outcome::Aborted
                } else {
                    write.outcome
                };
                Change {
                    record: Some(row),
                    detail: None,
                    ..change_of(write.object, effect, outcome, bytes_max)
                }
            });
        }
        Some(())
    }
}

pub(super) fn change_of(
    object: &NamedObject,
    effect: &Effect,
    outcome: Outcome,
    bytes_max: usize,
) -> Change {
    let mut target = target_of(&effect.subject);
    let mut detail = effect
        .detail
        .as_ref()
        .and_then(|it| Blob::new(it.as_bytes(), VALUE_BYTES_MAX).text);
    let (name, kind) = match &object.scope {
        ObjectScope::Namespace(namespace) => (namespace, KAFKA),
        ObjectScope::Topic {
            namespace,
            topic,
            partition,
        } => {
            target = Some((TargetKind::Topic, topic.as_bytes()));
            let parts = partition
                .map(|it| format!("partition {it}"))
                .into_iter()
                .chain(detail);
            detail = parts.reduce(|first, second| format!("{first}, {second}"));
            (namespace, KAFKA)
        }
        ObjectScope::Native | ObjectScope::Keyspace | ObjectScope::Internal => {
            (&object.name, &*object.entry.kind)
        }
    };

    Change {
        object: name.clone(),
        kind: kind.to_owned(),
        action: effect.action,
        target_kind: target.map(|(kind, _)| kind),
        target: target.map(|(_, name)| Blob::new(name, bytes_max.max(KEY_BYTES_MAX))),
        value: effect.value.as_ref().map(|it| Blob::new(it, bytes_max)),
        previous: effect.previous.as_ref().map(|it| Blob::new(it, bytes_max)),
        record: None,
        committed: vec![],
        detail,
        outcome,
    }
}

fn target_of(subject: &Subject) -> Option<(TargetKind, &[u8])> {
    Some(match subject {
        Subject::Whole => return None,
        Subject::Key(key) | Subject::Keys(key, _) => (TargetKind::Key, key),
        Subject::Lease(id) => (TargetKind::Lease, id.as_bytes()),
        Subject::Topic(name) | Subject::TopicSettings(name) => (TargetKind::Topic, name.as_bytes()),
        Subject::Group(name) | Subject::GroupOffset(name, _) => {
            (TargetKind::Group, name.as_bytes())
        }
        Subject::TransactionalId(id) => (TargetKind::TransactionalId, id.as_bytes()),
        Subject::Object(name) => (TargetKind::Object, name.as_bytes()),
    })
}
