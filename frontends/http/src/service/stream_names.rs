//! A cache of the names of streams. Records have only their ids.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::{Entry, Log, control};
use milonga_frontend_server::entries::{PrintedEntry, lacks_name};
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_wire::StreamId;

/// Minimum interval between requests for the names of streams.
const NAMES_EVERY: Duration = Duration::from_secs(10);

pub(super) struct StreamNames {
    log: Log,
    known: Mutex<KnownNames>,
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
        }
    }

    /// Registers names, once each. Streams that were given by their ids have none.
    pub(super) async fn register(&self, texts: &[String]) {
        let given = texts
            .iter()
            .map(|text| (StreamId::of_text(text), text.as_str()));
        let new: BTreeMap<StreamId, String> = {
            let known = self.known.lock();
            let is_new = |(id, name): &(StreamId, &str)| {
                *id == StreamId::of_name(name) && !known.names.contains_key(id)
            };
            let new = given.filter(is_new);
            new.map(|(id, name)| (id, name.to_owned())).collect()
        };
        let names: Vec<String> = new.values().cloned().collect();
        if !new.is_empty() && control::name_streams(&self.log, &names).await {
            self.known.lock().names.extend(new);
        }
    }

    /// Entries as JSON. Asks for the names of streams again if some may have got one.
    pub(super) async fn printed(&self, entries: &[Entry]) -> Vec<PrintedEntry> {
        let now = self.log.host().clock.now();
        let is_due = {
            let known = self.known.lock();
            let is_old = known.read.is_none_or(|read| now.since(read) >= NAMES_EVERY);
            is_old && entries.iter().any(|entry| lacks_name(entry, &known.names))
        };
        if is_due {
            let names = control::stream_names(&self.log).await;
            let mut known = self.known.lock();
            known.names.extend(names);
            known.read = Some(now);
        }
        let known = self.known.lock();
        entries
            .iter()
            .map(|entry| PrintedEntry::of(entry, &known.names))
            .collect()
    }
}
