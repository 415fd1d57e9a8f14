//! The decoder for commands that print many records.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::{Entry, Log};
use milonga_frontend_server::entries::{is_secret, streams_of};
use milonga_host::{BoxFuture, Moment};
use milonga_objects::FORMAT_VERSION;
use milonga_objects::inspect::RecordContent;
use milonga_wire::{Position, StreamId};

use super::event::EventDecoder;
use crate::api::timeline::Event;
use crate::inquiry::{ExplorerState, Inquiry};
use crate::names::ObjectNames;
use crate::paging::{NESTED_MAX, VALUE_BYTES_MAX};
use crate::viewer::Viewer;

/// Time for a read of the directory, and the pause after one that failed.
const NAMES_TIMEOUT: Duration = Duration::from_secs(3);
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// Decodes what records ask for. It replays only the directory, so the outcomes of all changes are
/// [`Outcome::Unknown`](crate::Outcome::Unknown). It checks no grants: the servers have done that.
pub struct RequestDecoder {
    state: Arc<ExplorerState>,
    names: Arc<ObjectNames>,
    /// `names` has the objects that were created below this position.
    known_below: Position,
    failed: Option<Moment>,
}

impl RequestDecoder {
    /// Sends nothing.
    pub fn new(log: &Log) -> Self {
        Self {
            state: Arc::new(ExplorerState::new(log)),
            names: Arc::default(),
            known_below: Position::FIRST,
            failed: None,
        }
    }

    /// Reads the directory if one of `entries` may belong to an object that is not known yet. If
    /// that fails, such records are not decoded.
    pub fn prepare<'a>(&'a mut self, entries: &'a [Entry]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let is_new = |entry: &Entry| {
                entry.position >= self.known_below
                    && may_be_decoded(entry)
                    && streams_of(entry).any(|it| self.names.owner_of(it).is_none())
            };
            let clock = &self.state.copies.log().host().clock;
            if !entries.iter().any(is_new)
                || self
                    .failed
                    .is_some_and(|it| clock.now().since(it) < FAILURE_PAUSE)
            {
                return;
            }

            let begun = Box::pin(Inquiry::begin(&self.state, Viewer::UNLIMITED, None));
            match clock.within(NAMES_TIMEOUT, begun).await {
                Ok(Ok(it)) => (self.names, self.known_below) = (it.names, it.end.counter),
                Ok(Err(_)) | Err(_) => self.failed = Some(clock.now()),
            }
        })
    }

    /// The name of the known object whose updates or snapshots are in `stream`.
    pub fn object_name(&self, stream: StreamId) -> Option<&str> {
        self.names.owner_of(stream).map(|it| it.name.as_str())
    }

    /// `None` unless the entry is a record of a known object.
    pub fn decode(&self, entry: &Entry) -> Option<Event> {
        let viewer = Viewer::UNLIMITED;
        let mut decoder = EventDecoder::new(&viewer, &self.names, (NESTED_MAX, VALUE_BYTES_MAX));
        if !may_be_decoded(entry) || !decoder.is_of_objects(entry) {
            return None;
        }
        decoder.decode(entry, Some(&RecordContent::parse(entry)?))
    }
}

fn may_be_decoded(entry: &Entry) -> bool {
    entry
        .payload()
        .is_some_and(|it| it.first() == Some(&FORMAT_VERSION))
        && !is_secret(entry)
}
