//! The event at a position, as one viewer may see it. Pure.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use milonga_client::{Entry, EntryKind};
use milonga_frontend_server::entries::{is_secret, kind_name, streams_of};
use milonga_objects::inspect::{Effect, RecordContent, RecordedWrite, Subject};
use milonga_objects::users::Operation::Read;
use milonga_wire::{Position, StreamId};

use super::changes::{ChangeList, WriteFacts, change_of};
use super::filter::SubjectFilter;
use super::outcomes::{ObjectOutcomes, outcome_of, record_outcome};
use crate::api::page::Blob;
use crate::api::timeline::{Change, Event, Outcome};
use crate::names::{NamedObject, ObjectNames, ObjectScope};
use crate::viewer::Viewer;

pub(crate) struct EventDecoder<'a> {
    pub(crate) viewer: &'a Viewer,
    pub(crate) names: &'a ObjectNames,
    pub(crate) stream_names: BTreeMap<StreamId, String>,
    pub(crate) outcomes: ObjectOutcomes,
    /// Partitions that are no change feeds, or whose sources the viewer may read (AUTH-14).
    pub(crate) readable_partitions: BTreeSet<StreamId>,
    /// The oldest revision that clients can read, for the keyspaces of a viewer with limits.
    pub(crate) readable_from: BTreeMap<StreamId, u64>,
    pub(crate) filter: Option<SubjectFilter<'a>>,
    /// The changes to leave out of each event, those to show, and the bytes of their values.
    pub(crate) skip: usize,
    pub(crate) limit: usize,
    pub(crate) bytes_max: usize,
    /// Bytes that were decompressed so far.
    pub(crate) unpacked_bytes: usize,
}

impl<'a> EventDecoder<'a> {
    pub(crate) fn new(
        viewer: &'a Viewer,
        names: &'a ObjectNames,
        (limit, bytes_max): (usize, usize),
    ) -> Self {
        Self {
            viewer,
            names,
            stream_names: BTreeMap::new(),
            outcomes: ObjectOutcomes::new(),
            readable_partitions: BTreeSet::new(),
            readable_from: BTreeMap::new(),
            filter: None,
            skip: 0,
            limit,
            bytes_max,
            unpacked_bytes: 0,
        }
    }

    /// True for a record in the stream of an object, except the users' (AUTH-32).
    pub(crate) fn is_of_objects(&self, entry: &Entry) -> bool {
        !is_secret(entry) && streams_of(entry).any(|it| self.names.owner_of(it).is_some())
    }

    /// False if the viewer sees nothing of a write, whatever its outcome is.
    pub(crate) fn may_show(&self, write: &RecordedWrite, housekeeping: bool) -> bool {
        let Some((object, viewer)) = self.open(write) else {
            return false;
        };
        requested(object, write).iter().any(|it| {
            // Only replay tells the keys that these delete.
            let is_vague = matches!(it.subject, Subject::Keys(..) | Subject::Lease(_));
            (housekeeping || !it.is_housekeeping && !object.has_reserved_name())
                && (is_vague && !it.is_housekeeping || viewer.sees_effect(object, it))
        })
    }

    /// False if the filter matches nothing of a write, whatever its outcome is.
    pub(crate) fn may_match(&self, write: &RecordedWrite) -> bool {
        let (Some(filter), Some(object)) = (self.filter, self.names.fed_by(write.stream)) else {
            return self.filter.is_none();
        };
        requested(object, write).iter().any(|it| {
            // Only replay tells the keys that the end of a lease deletes.
            let is_vague = matches!(it.subject, Subject::Lease(_)) && !it.is_housekeeping;
            is_vague && filter.has_keys() || filter.matches(object, it)
        })
    }

    /// `None` if the viewer may see nothing of it, or nothing that the filter matches.
    pub(crate) fn decode(
        &mut self,
        entry: &Entry,
        content: Option<&RecordContent>,
    ) -> Option<Event> {
        let mut list = ChangeList {
            skip: self.skip,
            limit: self.limit,
            bytes_max: self.bytes_max,
            ..ChangeList::default()
        };

        let mut kind = content.map_or(kind_name(entry), |it| it.kind);
        let mut verdict = (Outcome::Applied, None);
        match (content, entry.payload()) {
            (Some(content), _) if content.writes.is_empty() => {
                self.add_owners(&mut list, entry);
                verdict = record_outcome(entry.position, content, &self.outcomes);
                if verdict.0 == Outcome::Unknown {
                    verdict.1 = Some("the other records of its write were not found");
                    list.is_notable = true;
                }
            }
            (Some(content), _) => verdict = self.add_writes(&mut list, entry.position, content),
            (None, Some(payload)) if !is_secret(entry) => {
                kind = "record";
                self.add_payload(&mut list, entry, payload);
            }
            (None, Some(_)) => {
                verdict = (
                    Outcome::Unknown,
                    Some("records of the users are not decoded"),
                );
            }
            (None, None) if matches!(entry.kind, EntryKind::Junk { .. }) => {}
            (None, None) => verdict = (Outcome::Unknown, None),
        }

        let (outcome, reason) = (verdict.0, verdict.1.map(str::to_owned));
        self.unpacked_bytes += list.unpacked_bytes;
        let term = match entry.kind {
            EntryKind::Data { term, .. }
            | EntryKind::Junk { term }
            | EntryKind::Withheld { term, .. } => Some(term.0),
            EntryKind::Trimmed
            | EntryKind::Collected
            | EntryKind::Unwritten
            | EntryKind::Unknown => None,
        };

        let is_wanted = list.matches > 0 || self.filter.is_none();
        (is_wanted && (list.is_visible || self.viewer.sees_all())).then(|| Event {
            position: entry.position.0,
            time_ms: entry.time_ms(),
            term,
            kind,
            outcome,
            reason,
            is_housekeeping: !list.is_notable && entry.kind != EntryKind::Unknown,
            changes: list.changes,
            has_more: list.has_more,
        })
    }

    fn open(&self, write: &RecordedWrite) -> Option<(&'a NamedObject, Viewer)> {
        let object = self.names.fed_by(write.stream)?;
        Some((object, self.viewer.within(object)?))
    }

    /// Returns the outcome of the event, with its reason.
    fn add_writes(
        &self,
        list: &mut ChangeList,
        position: Position,
        content: &RecordContent,
    ) -> (Outcome, Option<&str>) {
        let whole = record_outcome(position, content, &self.outcomes);
        let mut first = None;
        let mut parts = BTreeMap::new();
        for (index, write) in content.writes.iter().enumerate() {
            let part = *parts
                .entry(write.stream)
                .and_modify(|it| *it += 1)
                .or_insert(0);
            let Some((object, viewer)) = self.open(write) else {
                continue;
            };

            let found = self.outcomes.get(&(position, write.stream));
            let known = found.and_then(|it| it.as_ref().ok());
            let observation = known.and_then(|it| it.observations.get(part));
            let verdict = match (observation, whole.0) {
                (Some(seen), _) => outcome_of(&seen.verdict),
                (None, Outcome::Aborted | Outcome::Duplicate) => whole,
                (None, _) if known.is_some() => (Outcome::Rejected, None),
                (None, _) => (
                    Outcome::Unknown,
                    found.and_then(|it| it.as_ref().err().copied()),
                ),
            };
            first.get_or_insert(verdict);

            let made = observation.and_then(|it| it.effects.as_deref());
            let effects = made.map_or_else(|| requested(object, write).into(), Cow::Borrowed);
            let facts = WriteFacts {
                object,
                position,
                part,
                outcome: verdict.0,
                known,
                shows_deleted: viewer.sees_all(),
            };
            // Housekeeping within a transaction only prepares the next write of its object.
            let next = content
                .writes
                .get(index + 1)
                .filter(|_| content.is_transaction);
            let is_preparation = next.is_some_and(|next| next.stream == write.stream);
            let is_shown = |effect: &&Effect| {
                !(is_preparation && effect.is_housekeeping) && viewer.sees_effect(object, effect)
            };
            for effect in effects.iter().filter(is_shown) {
                match object.scope {
                    _ if viewer.sees_all() => list.add(&facts, effect),
                    ObjectScope::Topic { .. }
                        if effect.value.is_some()
                            && !self.readable_partitions.contains(&write.stream) =>
                    {
                        continue;
                    }
                    ObjectScope::Keyspace => {
                        let revision = observation.and_then(|seen| seen.number);
                        let revision = revision.filter(|_| verdict.0 == Outcome::Applied);
                        list.add(&facts, &self.readable_part(effect, write.stream, revision));
                    }
                    _ => list.add(&facts, effect),
                }
                list.matches +=
                    usize::from(self.filter.is_some_and(|it| it.matches(object, effect)));
            }
        }

        match first {
            _ if content.is_transaction && whole.0 != Outcome::Unknown => whole,
            _ if list
                .changes
                .first()
                .is_some_and(|it| it.outcome == Outcome::Aborted) =>
            {
                (
                    Outcome::Aborted,
                    Some("its producer's transaction was aborted"),
                )
            }
            first => first.unwrap_or((Outcome::Unknown, None)),
        }
    }

    /// A change of a key with only those values that etcd's API still gives to its readers: none
    /// that was refused, and so has no `revision`, and none that was compacted (EXPLORE-1).
    fn readable_part(&self, effect: &Effect, keyspace: StreamId, revision: Option<u64>) -> Effect {
        let revisions = revision.zip(self.readable_from.get(&keyspace).copied());
        let mut effect = effect.clone();
        if revisions.is_none_or(|(revision, oldest)| revision < oldest) {
            effect.value = None;
        }
        if revisions.is_none_or(|(revision, oldest)| revision <= oldest) {
            effect.previous = None;
        }
        effect
    }

    /// Names the objects of a snapshot, a decision, or a part of something larger.
    fn add_owners(&self, list: &mut ChangeList, entry: &Entry) {
        let bytes = entry.payload().map_or(0, bytes::Bytes::len);
        let effect = Effect::whole("store").with_detail(format!("{bytes} bytes"));
        let owners = streams_of(entry).filter_map(|it| self.names.owner_of(it));
        for object in owners.filter(|it| self.viewer.sees_whole(it)) {
            list.push(|bytes_max| change_of(object, &effect, Outcome::Applied, bytes_max));
        }
    }

    /// AUTH-33, AUTH-34.
    fn add_payload(&self, list: &mut ChangeList, entry: &Entry, payload: &[u8]) {
        let name_of = |stream| self.stream_names.get(&stream).map(String::as_str);
        let is_readable = |stream| {
            self.names.owner_of(stream).is_none()
                && self.viewer.may_use_stream(Read, stream, name_of(stream))
        };
        let none = streams_of(entry).next().is_none().then_some(StreamId::NONE);
        if !self.viewer.sees_all() && !streams_of(entry).chain(none).all(is_readable) {
            return;
        }

        let names: Vec<_> = streams_of(entry)
            .map(|it| name_of(it).map_or_else(|| it.to_string(), str::to_owned))
            .collect();
        list.is_notable = true;
        list.push(|bytes_max| Change {
            object: names.join(", "),
            kind: "stream".to_owned(),
            action: "append",
            target_kind: None,
            target: None,
            value: Some(Blob::new(payload, bytes_max)),
            previous: None,
            record: None,
            committed: vec![],
            detail: None,
            outcome: Outcome::Applied,
        });
    }
}

/// The changes that a write asks for.
fn requested(object: &NamedObject, write: &RecordedWrite) -> Vec<Effect> {
    let Some(update) = &write.update else {
        return vec![Effect::whole("roll back")];
    };
    object
        .inspector()
        .and_then(|it| it.describe(update))
        .unwrap_or_else(|| {
            let effect = Effect::whole("update").with_detail(format!("{} bytes", update.len()));
            vec![Effect {
                is_housekeeping: object.scope == ObjectScope::Internal,
                ..effect
            }]
        })
}
