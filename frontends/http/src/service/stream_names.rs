//! A cache of the names of streams. Records have only their ids.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::{Entry, EntryKind, Log, Unavailable};
use milonga_frontend_server::entries::PrintedEntry;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_wire::StreamId;
use milonga_wire::limits::STREAM_NAMES_MAX;

/// Minimum interval between requests for the names of streams.
const NAMES_EVERY: Duration = Duration::from_secs(10);
/// Layout servers whose tables are full may have different names.
const CACHED_MAX: usize = 4 * STREAM_NAMES_MAX;

pub(super) struct StreamNames {
    log: Log,
    known: Mutex<KnownNames>,
    /// The start of the last refresh. Concurrent ones share a request.
    refreshed: tokio::sync::Mutex<Option<Moment>>,
}

/// Names of streams, as the layout servers know them.
#[derive(Default)]
struct KnownNames {
    names: BTreeMap<StreamId, String>,
    read: Option<Moment>,
}

impl StreamNames {
    pub(super) fn new(log: &Log) -> Self {
        Self {
            log: log.clone(),
            known: Mutex::default(),
            refreshed: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn has(&self, stream: StreamId) -> bool {
        self.known.lock().names.contains_key(&stream)
    }

    pub(super) fn name_of(&self, stream: StreamId) -> Option<String> {
        self.known.lock().names.get(&stream).cloned()
    }

    /// Adds names to the cache while it has room. None is evicted, since grants go by them.
    pub(super) fn insert(&self, names: impl IntoIterator<Item = (StreamId, String)>) {
        let mut known = self.known.lock();
        for (stream, name) in names {
            if known.names.len() < CACHED_MAX {
                known.names.insert(stream, name);
            }
        }
    }

    /// Learns the names that were registered before this call.
    pub(super) async fn refresh(&self) -> Result<(), Unavailable> {
        let clock = &self.log.host().clock;
        let asked = clock.now();
        let mut refreshed = self.refreshed.lock().await;
        if refreshed.is_none_or(|began| began <= asked) {
            let began = clock.now();
            // Without the layout servers, the list would be empty.
            self.log.newest_layout().await?;
            self.insert(self.log.stream_names().await);
            *refreshed = Some(began);
        }
        Ok(())
    }

    /// The number of names that [`StreamNames::register`] would add.
    pub(super) fn count_new(&self, texts: &[String]) -> u64 {
        self.find_new(texts).len() as u64
    }

    fn find_new(&self, texts: &[String]) -> BTreeMap<StreamId, String> {
        let given = texts
            .iter()
            .map(|text| (StreamId::of_text(text), text.as_str()));
        let known = self.known.lock();
        let is_new = |(id, name): &(StreamId, &str)| {
            *id == StreamId::of_name(name) && !known.names.contains_key(id)
        };
        let new = given
            .filter(is_new)
            .take(STREAM_NAMES_MAX.saturating_sub(known.names.len()));
        new.map(|(id, name)| (id, name.to_owned())).collect()
    }

    /// Registers names, once each. Streams that were given by their ids have none.
    pub(super) async fn register(&self, texts: &[String]) {
        let new = self.find_new(texts);
        let names: Vec<String> = new.values().cloned().collect();
        if !new.is_empty() && self.log.name_streams(&names).await {
            self.insert(new);
        }
    }

    /// Entries as JSON. Asks for the names of streams again if some are missing.
    pub(super) async fn printed(&self, entries: &[Entry]) -> Vec<PrintedEntry> {
        let now = self.log.host().clock.now();
        let lacks_names = entries.iter().any(|entry| self.lacks_name(entry));
        if lacks_names && self.claim_read(now) {
            self.insert(self.log.stream_names().await);
            self.known.lock().read = Some(now);
        }

        let known = self.known.lock();
        entries
            .iter()
            .map(|entry| PrintedEntry::of(entry, &known.names))
            .collect()
    }

    fn lacks_name(&self, entry: &Entry) -> bool {
        let EntryKind::Data { streams, .. } = &entry.kind else {
            return false;
        };
        streams.iter().any(|link| !self.has(link.stream))
    }

    /// True if the caller should read the names. Some streams never get one, so after the first
    /// read only one caller in each interval does.
    fn claim_read(&self, now: Moment) -> bool {
        let mut known = self.known.lock();
        let is_due = known.read.is_none_or(|read| now.since(read) >= NAMES_EVERY);
        if is_due && known.read.is_some() {
            known.read = Some(now);
        }
        is_due
    }
}
