//! The setting of one query: its viewer, its moment, and the objects that it can open.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use milonga_client::{End, Log};
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::directory::DirectoryState;
use milonga_objects::inspect::oldest_state;
use milonga_objects::retention::StreamSummary;
use milonga_objects::{Object, PlayError};
use milonga_store::keys::keyspace::Keyspace;
use milonga_wire::{Position, Span, StreamId};

use crate::api::error::{Answer, ExploreError};
use crate::copies::{CopyCache, CopyRequest, OpenCopy, REPLAYS_MAX};
use crate::names::{NamedObject, ObjectNames};
use crate::viewer::Viewer;

/// Positions before the end that count as recent.
const RECENT_POSITIONS: u64 = 20_000;

/// All that queries share.
pub(crate) struct ExplorerState {
    pub(crate) copies: CopyCache,
    /// The cached names, with the position of the directory's last change.
    names: Mutex<Option<(Option<Position>, Arc<ObjectNames>)>>,
    /// The cached survey of streams, with its time.
    pub(crate) streams: tokio::sync::Mutex<Option<(Moment, Arc<[StreamSummary]>)>>,
    /// The last search for a revision of a keyspace, with the positions that are left.
    pub(crate) search: Mutex<Option<((StreamId, u64), Span)>>,
}

impl ExplorerState {
    pub(crate) fn new(log: &Log) -> Self {
        Self {
            copies: CopyCache::new(log),
            names: Mutex::default(),
            streams: tokio::sync::Mutex::default(),
            search: Mutex::default(),
        }
    }
}

pub(crate) struct Inquiry {
    pub(crate) state: Arc<ExplorerState>,
    pub(crate) viewer: Viewer,
    pub(crate) names: Arc<ObjectNames>,
    /// Confirmed after the query has arrived.
    pub(crate) end: End,
    pub(crate) at: Option<Position>,
}

impl Inquiry {
    pub(crate) async fn begin(
        state: &Arc<ExplorerState>,
        viewer: Viewer,
        at: Option<u64>,
    ) -> Answer<Self> {
        let log = state.copies.log();
        let end = log.end().await?;
        if at >= Some(end.counter.0) {
            return Err(ExploreError::bad(format!(
                "the log ends at {}; expected a position below that",
                end.counter
            )));
        }

        state.copies.follow_losses(&log.layout().await?.layout.lost);
        let mut inquiry = Self {
            state: state.clone(),
            viewer,
            names: Arc::default(),
            end,
            at: at.map(Position),
        };
        let directory = inquiry
            .open_present(&NamedObject::builtin(DirectoryState::KIND))
            .await?;

        let mut known = state.names.lock();
        known.take_if(|(changed, _)| *changed != directory.changed());
        let read = || {
            (
                directory.changed(),
                Arc::new(directory.read(ObjectNames::of)),
            )
        };
        inquiry.names = known.get_or_insert_with(read).1.clone();
        Ok(inquiry)
    }

    pub(crate) fn log(&self) -> &Log {
        self.state.copies.log()
    }

    /// The query sees the positions below this one.
    pub(crate) fn horizon(&self) -> Position {
        self.at.map_or(self.end.counter, Position::next)
    }

    /// True if an object existed at the query's moment, and has one of these kinds.
    pub(crate) fn has(&self, object: &NamedObject, kinds: &[&str]) -> bool {
        object.entry.since < self.horizon()
            && kinds.contains(&object.entry.kind.as_str())
            && object.inspector().is_some()
    }

    pub(crate) fn find(&self, name: &str, kinds: &[&str]) -> Option<&NamedObject> {
        self.names.find(name).filter(|it| self.has(it, kinds))
    }

    /// The object at the query's moment.
    pub(crate) async fn open(&self, object: &NamedObject) -> Answer<OpenCopy> {
        match self.at {
            Some(at) => self.open_below(object, at.next()).await,
            None => self.open_present(object).await,
        }
    }

    pub(crate) async fn open_present(&self, object: &NamedObject) -> Answer<OpenCopy> {
        self.open_span(object, Span::new(self.end.counter, self.end.counter), false)
            .await
    }

    /// The oldest revision of a keyspace that its clients can read now.
    pub(crate) async fn readable_from(&self, keyspace: &NamedObject) -> Answer<i64> {
        let present = self.open_present(keyspace).await?;
        Ok(present.read(Keyspace::readable_from))
    }

    /// The object with exactly its updates below `end`.
    pub(crate) async fn open_below(&self, object: &NamedObject, end: Position) -> Answer<OpenCopy> {
        let oldest = match self.open_span(object, Span::new(end, end), true).await {
            Err(ExploreError::Trimmed { oldest }) => oldest,
            opened => return opened,
        };

        // The oldest snapshot may have no later update.
        let later = Position(oldest).next().min(self.end.counter);
        let copy = self
            .open_span(object, Span::new(later, later), true)
            .await?;
        let is_same = end <= later && copy.changed() < Some(end);
        is_same
            .then_some(copy)
            .ok_or(ExploreError::Trimmed { oldest })
    }

    /// See [`CopyRequest`].
    pub(crate) async fn open_span(
        &self,
        object: &NamedObject,
        span: Span,
        is_exact: bool,
    ) -> Answer<OpenCopy> {
        let request = CopyRequest {
            entry: object.entry.clone(),
            inspector: object
                .inspector()
                .ok_or(ExploreError::NotFound("kind of object"))?,
            span,
            term: self.end.term,
            is_exact,
            is_recent: self.end.counter.since(span.end) < RECENT_POSITIONS,
        };
        self.check(object, self.state.copies.open(&request).await)
            .await
    }

    /// Converts the error of a read of an object.
    pub(crate) async fn check<T>(
        &self,
        object: &NamedObject,
        read: Result<T, PlayError>,
    ) -> Answer<T> {
        let oldest = match read {
            Err(PlayError::Trimmed(_) | PlayError::ValueTrimmed(_)) => {
                oldest_state(self.log(), &object.entry).await?
            }
            read => return Ok(read?),
        };
        Err(ExploreError::Trimmed {
            oldest: oldest.unwrap_or(self.end.counter).0.saturating_sub(1),
        })
    }
}

/// Runs a few reads at a time, and returns their results in order.
pub(crate) async fn read_together<T>(
    reads: Vec<impl Future<Output = Answer<T>>>,
) -> Answer<Vec<T>> {
    stream::iter(reads)
        .buffered(REPLAYS_MAX)
        .try_collect()
        .await
}
