//! The watchers of one stream, and the responses that each gets (ETCD-11).
//!
//! Pure: `service/watch.rs` owns the stream and the clock.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{HistoryChange, HistoryCursor, KeyRange, Keyspace, SortedKeys};

use super::events::{EncodedEvent, EventCache, WatchAnswer};
use super::prefix_index::PrefixIndex;
use crate::protocol::{FilterType, WatchCreateRequest, WatchResponse};

/// The most bytes of events after which a response ends, with a whole revision.
pub(crate) const RESPONSE_BYTES: usize = 1 << 20;
/// Changes that a stream examines before other tasks run.
pub(crate) const EXAMINED_AT_ONCE: usize = 2_048;
/// The size of a small event.
const EVENT_BYTES_MIN: usize = 64;
/// A watcher with events of at most so many revisions gets a response for each, as a synced one
/// does in etcd: some programs read only the first event. Its stream must be as near the present.
const SYNCED_REVISIONS: usize = 16;
/// Bytes of a fragment, for watchers that ask for them.
const FRAGMENT_BYTES: usize = 1 << 20;
/// Intervals between two progress responses that tell nothing new: ten minutes, as with etcd.
const IDLE_ROUNDS: u64 = 120;
/// Compacted watchers that a stream remembers. A client need not cancel them.
const COMPACTED_MAX: usize = 4_096;
/// The id in answers that concern no watcher, or all.
pub(crate) const NO_WATCHER: i64 = -1;

/// The watchers of one stream, by id. A change visits only those that it concerns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watchers {
    all: BTreeMap<i64, Watcher>,
    index: PrefixIndex,
    next_id: i64,
    /// All events below this revision were sent, except to the watchers in `unsynced`.
    synced_next: i64,
    /// Watchers that catch up, each with its next revision.
    unsynced: BTreeMap<i64, i64>,
    /// No watcher waits for a lower revision.
    pub(crate) lowest: Option<i64>,
    /// Watchers that a compaction has ended. As in etcd, their cancellation is still answered.
    compacted: BTreeSet<i64>,
    /// Events that wait for the rest of their revision.
    unfinished: Option<(Vec<EncodedEvent>, HistoryCursor)>,
    /// True if the last events were far from the present.
    is_behind: bool,
}

#[derive(Clone, Debug)]
struct Watcher {
    range: KeyRange,
    /// The first revision that it wants.
    start: i64,
    /// Revision of the last event that was sent.
    last_event: i64,
    /// The compacted revision when it was created.
    compacted: i64,
    request: WatchCreateRequest,
}

impl Watchers {
    pub(crate) fn create(
        &mut self,
        mut request: WatchCreateRequest,
        revision: i64,
    ) -> WatchResponse {
        if request.start_revision < 0 {
            return refusal(&EtcdError::Compacted.to_string());
        }

        // The list is searched for each event, and a client may repeat its entries.
        let known = [FilterType::Noput as i32, FilterType::Nodelete as i32].into_iter();
        request.filters = known.filter(|it| request.filters.contains(it)).collect();

        // As slices, the keys would keep the whole message in memory, which no limit counts.
        request.key = Bytes::copy_from_slice(&request.key);
        request.range_end = Bytes::copy_from_slice(&request.range_end);

        let first = Bytes::from_static(&[0]);
        let key = if request.key.is_empty() {
            &first
        } else {
            &request.key
        };
        let range = KeyRange::new(key, &request.range_end);
        if range.is_empty() {
            return refusal("mvcc: watcher range is empty");
        }

        let id = if request.watch_id == 0 {
            while self.all.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            // None is given twice: a client may cancel one that has ended already.
            self.next_id += 1;
            self.next_id - 1
        } else {
            request.watch_id
        };
        if self.all.contains_key(&id) {
            return refusal("mvcc: duplicate watch ID provided on the WatchStream");
        }

        self.compacted.remove(&id);
        let start = match request.start_revision {
            0 => revision + 1,
            start => start,
        };
        self.index.insert(&range, id);
        if start < self.synced_next {
            self.unsynced.insert(id, start);
        }
        let watcher = Watcher {
            range,
            start,
            last_event: 0,
            compacted: 0,
            request,
        };
        self.all.insert(id, watcher);
        self.lowest = Some(self.lowest.map_or(start, |lowest| lowest.min(start)));

        WatchResponse {
            watch_id: id,
            created: true,
            ..WatchResponse::default()
        }
    }

    pub(crate) fn cancel(&mut self, id: i64) -> Option<WatchResponse> {
        if !self.compacted.remove(&id) {
            self.index.remove(&self.all.remove(&id)?.range, id);
            self.unsynced.remove(&id);
        }
        Some(WatchResponse {
            watch_id: id,
            canceled: true,
            ..WatchResponse::default()
        })
    }

    /// The id and the request of each watcher.
    pub(crate) fn requests(&self) -> impl ExactSizeIterator<Item = (i64, &WatchCreateRequest)> {
        self.all.iter().map(|(id, it)| (*id, &it.request))
    }

    /// The first revision whose events were not sent to this watcher yet.
    pub(crate) fn next_revision(&self, id: i64) -> Option<i64> {
        let synced = self.all.get(&id)?.start.max(self.synced_next);
        Some(self.unsynced.get(&id).copied().unwrap_or(synced))
    }

    /// True if progress up to `revision` would make a client resume a watcher before its start.
    pub(crate) fn any_starts_after(&self, revision: i64) -> bool {
        self.all.keys().any(|id| self.starts_after(*id, revision))
    }

    fn starts_after(&self, id: i64, revision: i64) -> bool {
        self.next_revision(id) > Some(revision + 1)
    }

    /// The watchers with one of `keys` in their range, in the order of their ids.
    pub(crate) fn concerned_by(&self, keys: &SortedKeys) -> Vec<i64> {
        // Iterates over the smaller side: one deletion may have millions of keys.
        if self.all.len() <= keys.len() {
            let all = self.all.iter().filter(|(_, it)| keys.overlaps(&it.range));
            return all.map(|(id, _)| *id).collect();
        }
        let mut ids: Vec<i64> = self.index.candidates(keys.iter()).copied().collect();
        ids.retain(|id| keys.overlaps(&self.all[id].range));
        ids.sort_unstable();
        ids
    }

    /// The watchers that may need changes of `keys` up to `revision`, each with its next revision.
    fn waiting_for(&self, keys: &SortedKeys, revision: i64) -> Vec<(i64, i64)> {
        if revision < self.synced_next {
            return self.unsynced.clone().into_iter().collect();
        }
        let all = self
            .concerned_by(keys)
            .into_iter()
            .filter_map(|id| Some((id, self.next_revision(id)?)));
        all.filter(|(_, next)| *next <= revision).collect()
    }

    /// The next events that a watcher wants, from revision `from` on, and the last revision that
    /// they cover: the first with which they have `bytes_enough`. `None` if it has paused within a
    /// revision: call it again.
    pub(crate) fn next_events(
        &mut self,
        keyspace: &Keyspace,
        from: i64,
        bytes_enough: usize,
        cache: &mut EventCache,
    ) -> Option<(Vec<EncodedEvent>, i64)> {
        let unfinished = self
            .unfinished
            .take()
            .filter(|(_, from)| from.revision >= keyspace.dropped);
        // An import leaves changes below `dropped`.
        let start = HistoryCursor::at(from.max(keyspace.dropped));
        let (mut events, from) = unfinished.unwrap_or((vec![], start));

        // A short step would otherwise examine the same changes again and again.
        let count_max = EXAMINED_AT_ONCE.min(bytes_enough / EVENT_BYTES_MIN);
        let keys = keyspace.keys_changed(from, count_max);
        let mut wanted = vec![false; keys.len()];
        for (id, _) in self.waiting_for(&keys, keyspace.revision()) {
            for index in keys.within(&self.all[&id].range) {
                wanted[index] = true;
            }
        }

        let read =
            |change: HistoryChange<'_>| cache.encode(change).map(|event| (event.bytes(), event));
        let (more, next) = keyspace.events_of(from, bytes_enough, wanted.into_iter(), read);
        let left = usize::try_from(keyspace.revision() - next.revision);
        self.is_behind = left.is_ok_and(|revisions| revisions >= SYNCED_REVISIONS);
        events.extend(more);
        if next.passed > 0 {
            self.unfinished = Some((events, next));
            return None;
        }
        Some((events, next.revision - 1))
    }

    /// The watchers that get progress response number `round`.
    pub(crate) fn due_for_progress(&self, revision: i64, round: u64) -> Vec<i64> {
        // Older clients for Go resume at the revision of such a response, and repeat an event
        // there.
        let is_news = |it: &Watcher| it.last_event < revision || round.is_multiple_of(IDLE_ROUNDS);
        let due = self
            .all
            .iter()
            .filter(|(_, it)| it.request.progress_notify && is_news(it))
            .filter(|(id, _)| !self.starts_after(**id, revision));
        due.map(|(id, _)| *id).collect()
    }

    /// Keeps compacted history from a new watcher, even if it is not dropped yet. The watcher ends
    /// if it starts below `compacted`, and gets no previous values at that revision, as in etcd.
    pub(crate) fn hide_compacted(&mut self, id: i64, compacted: i64) -> Option<WatchResponse> {
        self.all.get_mut(&id)?.compacted = compacted;
        self.end_if_before(id, compacted, compacted)
    }

    /// Ends a watcher that needs events below `revision`. It may start again at `compacted`.
    fn end_if_before(&mut self, id: i64, revision: i64, compacted: i64) -> Option<WatchResponse> {
        self.next_revision(id).filter(|next| *next < revision)?;
        let canceled = self.cancel(id)?;
        if self.compacted.len() == COMPACTED_MAX {
            self.compacted.pop_first();
        }
        self.compacted.insert(id);
        Some(WatchResponse {
            compact_revision: compacted,
            ..canceled
        })
    }

    /// Ends all watchers that need events below `dropped`.
    pub(crate) fn end_dropped(&mut self, dropped: i64, compacted: i64) -> Vec<WatchResponse> {
        let ids: Vec<i64> = if self.synced_next < dropped {
            self.all.keys().copied().collect()
        } else {
            self.unsynced.keys().copied().collect()
        };
        ids.into_iter()
            .filter_map(|id| self.end_if_before(id, dropped, compacted))
            .collect()
    }

    /// Distributes `events`, which are all from the lowest awaited revision up to `revision`. The
    /// result has the revision for each header, and must be read to its end. It is lazy: each
    /// watcher may get a copy of all events.
    pub(crate) fn distribute<'a>(
        &'a mut self,
        events: &'a [EncodedEvent],
        revision: i64,
    ) -> impl Iterator<Item = (WatchAnswer, i64)> {
        let keys = SortedKeys::new(events.iter().map(|event| event.key.clone()));
        let waiting = self.waiting_for(&keys, revision);
        self.advance(revision + 1);

        waiting.into_iter().flat_map(move |(id, next)| {
            let watcher = self.all.get_mut(&id).expect("it was just found");
            let mut within: Vec<usize> = keys.within(&watcher.range).collect();
            within.sort_unstable();
            let wanted = within
                .iter()
                .filter_map(|at| watcher.take(&events[*at], next));
            let wanted: Vec<_> = wanted.collect();
            watcher.last_event = wanted.last().map_or(watcher.last_event, |(at, _)| *at);
            watcher.responses(id, wanted, revision, self.is_behind)
        })
    }

    /// Notes that no watcher waits for a revision below `next` any more.
    fn advance(&mut self, next: i64) {
        self.synced_next = self.synced_next.max(next);
        self.unsynced.retain(|_, own| {
            *own = next.max(*own);
            *own < self.synced_next
        });
        let lowest = self.unsynced.values().min().unwrap_or(&self.synced_next);
        self.lowest = (!self.all.is_empty()).then_some(*lowest);
    }
}

/// The answer to a request that creates no watcher.
pub(crate) fn refusal(why: &str) -> WatchResponse {
    WatchResponse {
        watch_id: NO_WATCHER,
        created: true,
        canceled: true,
        cancel_reason: why.to_owned(),
        ..WatchResponse::default()
    }
}

impl Watcher {
    /// The revision and the encoding of an event, if it wants that.
    fn take(&self, event: &EncodedEvent, next: i64) -> Option<(i64, Bytes)> {
        let unwanted = if event.is_deletion() {
            FilterType::Nodelete
        } else {
            FilterType::Noput
        };
        let is_wanted =
            event.revision >= next && !self.request.filters.contains(&(unwanted as i32));
        let has_previous = self.request.prev_kv && event.revision > self.compacted;
        is_wanted.then(|| (event.revision, event.fields(has_previous)))
    }

    /// The responses with all its `events` up to `revision`, and the revisions for their headers.
    /// Responses are divided into fragments, if it asks for them.
    fn responses(
        &self,
        watch_id: i64,
        events: Vec<(i64, Bytes)>,
        revision: i64,
        is_behind: bool,
    ) -> Vec<(WatchAnswer, i64)> {
        let last = events.last().map_or(revision, |(at, _)| *at);
        let mut revisions = events.chunk_by(|a, b| a.0 == b.0);
        let is_synced = !is_behind && revisions.nth(SYNCED_REVISIONS).is_none();

        let mut all: Vec<(WatchAnswer, i64)> = vec![];
        let mut bytes = 0;
        for (own, event) in events {
            let header = if is_synced && own < last {
                own
            } else {
                revision
            };
            bytes += event.len();
            if let Some((open, _)) = all.last_mut().filter(|(_, open)| *open == header) {
                if !self.request.fragment || bytes <= FRAGMENT_BYTES {
                    open.events.push(event);
                    continue;
                }
                open.head.fragment = true;
            }

            bytes = event.len();
            let head = WatchResponse {
                watch_id,
                ..WatchResponse::default()
            };
            let events = vec![event];
            all.push((WatchAnswer { head, events }, header));
        }
        all
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use milonga_objects::Object;
    use milonga_store::keys::keyspace::KeyspaceUpdate;
    use milonga_wire::Position;

    use super::*;
    use crate::protocol::{
        DeleteRangeRequest, Event, EventType, KeyValue, Operation, PutRequest, RequestOp,
        TxnRequest,
    };

    fn put(key: &'static str, revision: i64) -> EncodedEvent {
        put_value(key, revision, Bytes::new())
    }

    fn put_value(key: &'static str, revision: i64, value: Bytes) -> EncodedEvent {
        let kv = |mod_revision| KeyValue {
            key: Bytes::from_static(key.as_bytes()),
            mod_revision,
            ..KeyValue::default()
        };
        EncodedEvent::from(Event {
            r#type: EventType::Put as i32,
            kv: Some(KeyValue {
                value,
                ..kv(revision)
            }),
            prev_kv: Some(kv(1)),
        })
    }

    pub(crate) fn watch(key: &'static str, start_revision: i64) -> WatchCreateRequest {
        WatchCreateRequest {
            key: Bytes::from_static(key.as_bytes()),
            start_revision,
            ..WatchCreateRequest::default()
        }
    }

    pub(crate) fn revisions(responses: &[WatchResponse]) -> Vec<(i64, Vec<i64>)> {
        let events = |response: &WatchResponse| {
            let all = response.events.iter().flat_map(|event| &event.kv);
            all.map(|kv| kv.mod_revision).collect()
        };
        responses
            .iter()
            .map(|response| (response.watch_id, events(response)))
            .collect()
    }

    #[test]
    fn a_watcher_does_not_keep_the_buffer_of_its_request() {
        let buffer = Bytes::from(b"az, and other requests".to_vec());
        let request = WatchCreateRequest {
            key: buffer.slice(0..1),
            range_end: buffer.slice(1..2),
            ..WatchCreateRequest::default()
        };
        let mut watchers = Watchers::default();

        assert!(!watchers.create(request, 1).canceled);

        assert!(buffer.is_unique());
    }

    #[test]
    fn each_watcher_gets_each_of_its_events_once() {
        let mut watchers = Watchers::default();
        watchers.create(watch("a", 3), 9);
        watchers.create(watch("a", 0), 4);
        watchers.create(watch("b", 2), 9);
        assert_eq!(watchers.lowest, Some(2));

        let events = [put("a", 3), put("b", 4), put("a", 5)];
        let sent = distribute(&mut watchers, &events, 50);
        assert_eq!(
            revisions(&sent),
            [(0, vec![3]), (0, vec![5]), (1, vec![5]), (2, vec![4])]
        );
        assert!(sent[0].events[0].prev_kv.is_none());
        assert!(distribute(&mut watchers, &events, 50).is_empty());
        assert_eq!(watchers.lowest, Some(51));
    }

    /// ETCD-11.
    #[test]
    fn a_late_watcher_catches_up_in_steps_and_the_others_get_nothing_twice() {
        let mut watchers = Watchers::default();
        watchers.create(watch("a", 0), 1);
        let events = [2, 3, 4, 5].map(|revision| put("a", revision));
        distribute(&mut watchers, &events[..3], 4);
        for start in [1, 2, 4] {
            watchers.create(watch("a", start), 4);
        }
        assert_eq!(revisions(&watchers.end_dropped(2, 2)), [(1, vec![])]);

        let first = distribute(&mut watchers, &events[..1], 2);
        assert_eq!(watchers.lowest, Some(3));
        let second = distribute(&mut watchers, &events[1..], 5);

        let expected = [(2, 2), (0, 5), (2, 3), (2, 4), (2, 5), (3, 4), (3, 5)];
        let expected = expected.map(|(id, revision)| (id, vec![revision]));
        assert_eq!(revisions(&[first, second].concat()), expected);
        assert_eq!((watchers.lowest, watchers.unsynced.len()), (Some(6), 0));
    }

    /// ETCD-11. Regression: programs that read one event of each response missed changes.
    #[test]
    fn a_synced_watcher_gets_a_response_for_each_revision() {
        let mut watchers = Watchers::default();
        let mut request = watch("a", 0);
        request.range_end = "z".into();
        watchers.create(request, 1);
        let events = [put("a", 2), put("a", 3), put("b", 3), put("a", 5)];

        let sent = watchers.distribute(&events, 60);

        let sent: Vec<_> = sent
            .map(|(it, header)| (it.events.len(), it.head.fragment, header))
            .collect();
        assert_eq!(sent, [(1, false, 2), (2, false, 3), (1, false, 60)]);
        let many: Vec<_> = (61..78).map(|revision| put("a", revision)).collect();
        assert_eq!(distribute(&mut watchers, &many, 77).len(), 1);
    }

    #[test]
    fn progress_up_to_the_last_event_is_reported_rarely() {
        let mut watchers = Watchers::default();
        let request = WatchCreateRequest {
            progress_notify: true,
            ..watch("a", 0)
        };
        watchers.create(request, 1);
        distribute(&mut watchers, &[put("a", 2)], 2);

        let due = |revision, round| watchers.due_for_progress(revision, round).len();
        assert_eq!([due(2, 1), due(3, 1), due(2, IDLE_ROUNDS)], [0, 1, 1]);
    }

    /// A keyspace whose last revision has deleted the keys `0000` and up, in more than two steps.
    fn with_large_deletion() -> Keyspace {
        let mut keyspace = Keyspace::default();
        for number in 0..=2 * EXAMINED_AT_ONCE {
            put_in(&mut keyspace, format!("{number:04}"));
        }
        let all = DeleteRangeRequest {
            key: "0".into(),
            range_end: "9".into(),
            ..DeleteRangeRequest::default()
        };
        apply(&mut keyspace, Operation::DeleteRange(all));
        keyspace
    }

    fn put_in(keyspace: &mut Keyspace, key: impl Into<Bytes>) {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        apply(keyspace, Operation::Put(put));
    }

    fn apply(keyspace: &mut Keyspace, operation: Operation) {
        let mut txn = TxnRequest::default();
        let request = Some(operation);
        txn.success.push(RequestOp { request });
        keyspace.apply(Position(0), KeyspaceUpdate::Txn(txn));
    }

    /// ETCD-11. Regression: each stream read a large deletion without a pause, and leases ended
    /// meanwhile.
    #[test]
    fn a_large_revision_is_read_in_steps_and_sent_whole() {
        let mut keyspace = with_large_deletion();
        let deleted = keyspace.revision();
        put_in(&mut keyspace, "0000");
        let mut watchers = Watchers::default();
        for key in ["0000", "2048", "4096"] {
            watchers.create(watch(key, deleted), deleted);
        }

        let steps = [(); 3].map(|()| step(&mut watchers, &keyspace, deleted));

        let [None, None, Some((events, reached))] = steps else {
            panic!("{steps:?}");
        };
        let expected = [0, 1, 2].map(|id| (id, vec![deleted]));
        assert_eq!(
            revisions(&distribute(&mut watchers, &events, reached)),
            expected
        );
        assert_eq!(watchers.lowest, Some(deleted + 1));
    }

    /// ETCD-11.
    #[test]
    fn a_compaction_during_a_large_revision_hides_no_later_event() {
        let mut keyspace = with_large_deletion();
        let deleted = keyspace.revision();
        let mut watchers = Watchers::default();
        watchers.create(watch("0000", deleted), deleted);
        watchers.create(watch("a", 0), deleted);
        assert_eq!(step(&mut watchers, &keyspace, deleted), None);

        for revision in [deleted + 1, deleted + 2] {
            put_in(&mut keyspace, "a");
            keyspace.apply(Position(0), KeyspaceUpdate::Compact { revision });
        }

        let (events, reached) = step(&mut watchers, &keyspace, deleted).unwrap();
        let sent = revisions(&distribute(&mut watchers, &events, reached));
        assert_eq!(sent, [(1, vec![deleted + 1]), (1, vec![deleted + 2])]);
    }

    /// Otherwise the stream would pause at the same change forever.
    #[test]
    fn a_large_revision_that_was_imported_as_compacted_is_skipped() {
        let mut keyspace = with_large_deletion();
        let deleted = keyspace.revision();
        put_in(&mut keyspace, "a");
        keyspace.dropped = deleted + 1;

        let skipped = step(&mut Watchers::default(), &keyspace, deleted);

        assert_eq!(skipped, Some((vec![], deleted + 1)));
    }

    #[test]
    fn large_responses_are_fragmented_on_request() {
        let mut watchers = Watchers::default();
        watchers.create(watch("a", 1), 1);
        let fragment = WatchCreateRequest {
            fragment: true,
            ..watch("a", 1)
        };
        watchers.create(fragment, 1);
        let large = put_value("a", 2, vec![0; FRAGMENT_BYTES / 2].into());
        let sent = distribute(&mut watchers, &[large.clone(), large.clone(), large], 2);
        let sizes = sent
            .iter()
            .map(|part| (part.watch_id, part.events.len(), part.fragment));
        let expected = [(0, 3, false), (1, 1, true), (1, 1, true), (1, 1, false)];
        assert_eq!(sizes.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_watcher_that_needs_compacted_history_ends_and_says_so() {
        let mut watchers = Watchers::default();
        watchers.create(watch("a", 3), 9);
        watchers.create(watch("a", 4), 9);
        let ended = watchers.end_dropped(4, 7);
        assert_eq!(ended.len(), 1);
        // A new watch from 4 would be refused.
        assert!(ended[0].canceled && ended[0].compact_revision == 7);
        assert_eq!(watchers.all.keys().collect::<Vec<_>>(), [&1]);
    }

    #[test]
    fn a_stream_remembers_a_bounded_number_of_compacted_watchers() {
        let mut watchers = Watchers::default();
        for _ in 0..=COMPACTED_MAX {
            watchers.create(watch("a", 1), 9);
            watchers.end_dropped(4, 4);
        }
        assert_eq!(
            [0, 1].map(|id| watchers.cancel(id).is_some()),
            [false, true]
        );
    }

    /// Otherwise its cancellation would be answered, and leave the new watcher running.
    #[test]
    fn the_id_of_a_compacted_watcher_can_be_used_again() {
        let mut watchers = Watchers::default();
        let named = |start| WatchCreateRequest {
            watch_id: 7,
            ..watch("a", start)
        };
        watchers.create(named(1), 9);
        watchers.end_dropped(4, 4);

        assert!(!watchers.create(named(4), 9).canceled);
        assert!(watchers.cancel(7).is_some() && watchers.all.is_empty());
    }

    #[test]
    fn an_id_is_used_once_at_a_time() {
        let mut watchers = Watchers::default();
        let named = WatchCreateRequest {
            watch_id: 1,
            ..watch("a", 1)
        };
        assert_eq!(watchers.create(named.clone(), 1).watch_id, 1);
        assert!(watchers.create(named.clone(), 1).canceled);
        let ids = [0, 2].map(|_| watchers.create(watch("a", 1), 1).watch_id);
        assert_eq!(ids, [0, 2]);
        assert!(watchers.cancel(1).is_some_and(|answer| answer.canceled));
        assert!(watchers.cancel(1).is_none());
        assert!(watchers.cancel(2).is_some());
        assert_eq!(watchers.create(watch("a", 1), 1).watch_id, 3);
    }

    /// Each would otherwise read and encode all values again.
    #[test]
    fn the_streams_of_a_port_share_the_encoding_of_an_event() {
        let (mut keyspace, mut cache) = (Keyspace::default(), EventCache::default());
        (0..2).for_each(|_| put_in(&mut keyspace, "a"));

        let sent = [false, true].map(|prev_kv| {
            let mut watchers = Watchers::default();
            watchers.create(
                WatchCreateRequest {
                    prev_kv,
                    ..watch("a", 3)
                },
                3,
            );
            let step = watchers.next_events(&keyspace, 3, RESPONSE_BYTES, &mut cache);
            watchers.distribute(&step.unwrap().0, 3).next().unwrap().0
        });

        assert_eq!(sent[0].events[0].as_ptr(), sent[1].events[0].as_ptr());
        let previous = sent.map(|answer| answer.decode().events[0].prev_kv.is_some());
        assert_eq!(previous, [false, true]);
    }

    pub(crate) fn step(
        watchers: &mut Watchers,
        keyspace: &Keyspace,
        from: i64,
    ) -> Option<(Vec<EncodedEvent>, i64)> {
        watchers.next_events(keyspace, from, RESPONSE_BYTES, &mut EventCache::default())
    }

    fn distribute(
        watchers: &mut Watchers,
        events: &[EncodedEvent],
        revision: i64,
    ) -> Vec<WatchResponse> {
        let responses = watchers.distribute(events, revision);
        responses.map(|(answer, _)| answer.decode()).collect()
    }
}
