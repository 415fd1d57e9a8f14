//! Events as they are sent: encoded once, for all their watchers. Pure.

use bytes::{BufMut, Bytes};
use milonga_host::cache::ByteCache;
use milonga_store::keys::keyspace::{ChangeId, HistoryChange};
use prost::Message;

use crate::protocol::{Event, EventType, WatchResponse};

/// The bytes of events that a port keeps for further watchers.
const CACHED_BYTES_MAX: u64 = 8 << 20;

/// An event with its previous value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct EncodedEvent {
    pub(crate) revision: i64,
    pub(crate) key: Bytes,
    /// The fields of the [`Event`], of which the previous value is the last. Then the length of the
    /// others, and the type.
    stored: Bytes,
}

/// The length and the type.
type EventTrailer = [u8; 5];

impl EncodedEvent {
    pub(crate) fn is_deletion(&self) -> bool {
        self.stored.last() == Some(&(EventType::Delete as u8))
    }

    /// The memory that it keeps.
    pub(crate) fn bytes(&self) -> usize {
        self.stored.len()
    }

    /// The encoding of the [`Event`], with its previous value or without.
    pub(crate) fn fields(&self, with_previous: bool) -> Bytes {
        let (all, &[length @ .., _]): (_, &EventTrailer) =
            self.stored.split_last_chunk().expect("each has a trailer");
        let plain = u32::from_le_bytes(length) as usize;
        self.stored
            .slice(..if with_previous { all.len() } else { plain })
    }
}

impl From<Event> for EncodedEvent {
    fn from(mut event: Event) -> Self {
        let mut stored = Vec::with_capacity(event.encoded_len() + size_of::<EventTrailer>());
        let previous = event.prev_kv.take();
        let plain = event.encoded_len();
        event.prev_kv = previous;
        event.encode(&mut stored).expect("it has room");
        stored.put_u32_le(plain as u32);
        stored.put_u8(event.r#type() as u8);

        let kv = event.kv.unwrap_or_default();
        Self {
            revision: kv.mod_revision,
            key: kv.key,
            stored: stored.into(),
        }
    }
}

/// The events that were sent last.
pub(crate) struct EventCache(ByteCache<ChangeId>);

impl Default for EventCache {
    fn default() -> Self {
        Self(ByteCache::new(CACHED_BYTES_MAX))
    }
}

impl EventCache {
    /// The event of a change. Only its first watcher reads the values, and encodes them.
    pub(crate) fn encode(&mut self, change: HistoryChange<'_>) -> Option<EncodedEvent> {
        let (id, revision) = (change.id(), change.revision());
        if let Some(stored) = self.0.get(&id) {
            let key = change.into_key();
            return Some(EncodedEvent {
                revision,
                key,
                stored,
            });
        }

        let event = EncodedEvent::from(change.event()?);
        self.0.put(id, event.stored.clone());
        Some(event)
    }
}

/// A [`WatchResponse`] whose events are encoded.
#[derive(Debug)]
pub(crate) struct WatchAnswer {
    /// All other fields.
    pub(crate) head: WatchResponse,
    pub(crate) events: Vec<Bytes>,
}

impl From<WatchResponse> for WatchAnswer {
    fn from(head: WatchResponse) -> Self {
        let events = vec![];
        Self { head, events }
    }
}

impl WatchAnswer {
    pub(crate) fn decode(self) -> WatchResponse {
        let decode = |fields| Event::decode(fields).expect("it was encoded here");
        WatchResponse {
            events: self.events.into_iter().map(decode).collect(),
            ..self.head
        }
    }
}
