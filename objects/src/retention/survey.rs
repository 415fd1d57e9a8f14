//! A survey of all streams: their owners, their bytes, and their limits. It reads no stream but
//! those of the runtime.
//!
//! - R13 The watermark is read before the directory. So a stream that the directory does not know
//!   has no record of a named object below that watermark.

use std::collections::{BTreeMap, BTreeSet};

use milonga_client::{Log, StreamUsage, agreed_time};
use milonga_host::BoxFuture;
use milonga_wire::{Position, Span, StreamId};

use super::holds::StreamHolds;
use super::needs::RUNTIME;
use super::shared_sync::SharedSync;
use super::{OffloadedRecords, Retention, RetentionPolicy, RetentionState};
use crate::codec::ObjectId;
use crate::directory::{DirectoryEntry, DirectoryState};
use crate::shares::stream_shares;
use crate::types::lease_renewal::leases_stream;
use crate::{Cursors, PlayError, snapshot};

/// An object keeps its whole history while that is smaller.
const HISTORY_BYTES: u64 = 1 << 20;
/// Replaces [`HISTORY_BYTES`] for a part of another object, which may have thousands.
const PART_HISTORY_BYTES: u64 = 4 << 10;
/// A stream may exceed its limit of size by this fraction, so that few rounds search in it.
const SIZE_SLACK: u64 = 32;

/// A named object, a removed one, or one of the runtime.
pub(super) struct SurveyedObject {
    pub(super) name: String,
    pub(super) id: ObjectId,
    pub(super) since: Position,
    pub(super) parent: Option<StreamId>,
    /// Position of its removal.
    pub(super) removed: Option<Position>,
    /// The streams of its updates, of its manifests, and of the parts of its snapshots.
    pub(super) streams: [StreamId; 3],
}

/// A name, its entry, and the position of its removal.
type ListedObject = (String, DirectoryEntry, Option<Position>);

impl SurveyedObject {
    fn new((name, entry, removed): ListedObject) -> Self {
        let id = entry.id();
        Self {
            name,
            streams: snapshot::streams_of_object(&id.kind, id.stream),
            id,
            since: entry.since,
            parent: entry.parent,
            removed,
        }
    }

    /// The least number of bytes that is worth a snapshot or a trim.
    pub(super) fn worth_bytes(&self) -> u64 {
        self.parent.map_or(HISTORY_BYTES, |_| PART_HISTORY_BYTES)
    }
}

pub(super) struct StreamSurvey {
    pub(super) watermark: Position,
    /// The time that most servers agree on, if a limit of age needs it.
    pub(super) now_ms: Option<u64>,
    pub(super) policy: RetentionState,
    pub(super) holds: StreamHolds,
    /// Objects by the stream of their updates.
    pub(super) objects: BTreeMap<StreamId, SurveyedObject>,
    /// The usage on the units. It lists each stream of `offloaded`, too.
    pub(super) usage: BTreeMap<StreamId, StreamUsage>,
    /// The records that only the archive has. They were read after `usage`, so none is in neither.
    pub(super) offloaded: BTreeMap<StreamId, OffloadedRecords>,
}

impl RetentionPolicy {
    pub(super) async fn survey(&self) -> Result<StreamSurvey, PlayError> {
        self.survey_kinds(&[]).await
    }

    /// Like [`RetentionPolicy::survey`], but each byte counts for only one stream. Those sizes are
    /// estimates, so the result must not decide on trims.
    pub(super) async fn survey_shares(&self) -> Result<StreamSurvey, PlayError> {
        self.survey_with(&[], Box::pin(stream_shares(self.objects())))
            .await
    }

    /// Like [`RetentionPolicy::survey`], but leaves out the objects of other kinds, if any are
    /// given. Their streams then seem to have no owner, so the result must not decide on trims.
    pub(super) async fn survey_kinds(&self, kinds: &[&str]) -> Result<StreamSurvey, PlayError> {
        let usage = async { Ok(self.log().stream_usage().await?) };
        self.survey_with(kinds, Box::pin(usage)).await
    }

    async fn survey_with(
        &self,
        kinds: &[&str],
        usage: BoxFuture<'_, Result<Vec<StreamUsage>, PlayError>>,
    ) -> Result<StreamSurvey, PlayError> {
        let log = self.log();
        let watermark = log.watermark().await?;
        let (directory, cursors) = (self.objects().directory(), Cursors::of(self.objects()));
        let mut round = SharedSync::default();
        let listed = round.read(&directory, |it| list_objects(it, kinds)).await?;
        let mut policy = round.read(self, Clone::clone).await?;
        let holds = |cursors: &_| StreamHolds::new(cursors, &policy);
        let holds = round.read(&cursors, holds).await?;

        let usage = usage.await?.into_iter();
        let mut usage: BTreeMap<_, _> = usage.map(|it| (it.stream, it)).collect();
        let offloaded = match self.tier().await? {
            Some(archive) => self.read(|it| it.offloaded(archive).clone()).await?,
            None => BTreeMap::new(),
        };
        for &stream in offloaded.keys() {
            usage.entry(stream).or_insert(StreamUsage::empty(stream));
        }

        // Trimmed records cannot be restored, so no single clock decides.
        let now_ms = if policy.wants_marks() {
            agreed_time(log).await
        } else {
            None
        };
        if let Some(now_ms) = now_ms {
            policy.add_open_pause(now_ms);
        }

        Ok(StreamSurvey {
            watermark,
            now_ms,
            policy,
            holds,
            objects: objects_of(listed).await,
            usage,
            offloaded,
        })
    }
}

fn list_objects(directory: &DirectoryState, kinds: &[&str]) -> Vec<ListedObject> {
    let removed = directory
        .removed()
        .map(|it| (&*it.name, &it.entry, Some(it.at)));
    let named = directory.all().map(|(name, entry)| (name, entry, None));

    removed
        .chain(named)
        .filter(|(_, entry, _)| kinds.is_empty() || kinds.contains(&&*entry.kind))
        .map(|(name, entry, removed)| (name.to_owned(), entry.clone(), removed))
        .collect()
}

async fn objects_of(listed: Vec<ListedObject>) -> BTreeMap<StreamId, SurveyedObject> {
    let runtime = RUNTIME.map(|kind| {
        let entry = DirectoryEntry {
            kind: kind.to_owned(),
            stream: StreamId::of_name(kind),
            since: Position::FIRST,
            parent: None,
        };
        (kind.to_owned(), entry, None)
    });

    let mut objects = BTreeMap::new();
    for object in listed.into_iter().chain(runtime).map(SurveyedObject::new) {
        objects.insert(object.id.stream, object);
        // Each takes two hashes, and a caretaker that stalls suspects healthy servers.
        tokio::task::coop::consume_budget().await;
    }
    objects
}

impl StreamSurvey {
    /// The streams that belong to no object.
    pub(super) fn native_streams(&self) -> impl Iterator<Item = StreamId> {
        let owned: BTreeSet<_> = self.objects.values().flat_map(|it| it.streams).collect();
        self.usage
            .keys()
            .copied()
            .filter(move |it| !owned.contains(it))
    }

    /// The removed objects that have records below `to`.
    pub(super) fn removed_below(&self, to: Position) -> impl Iterator<Item = &SurveyedObject> {
        let has_record = move |stream| self.kept(stream).is_some_and(|kept| kept.start < to);
        let removed = self.objects.values().filter(|it| it.removed.is_some());
        removed.filter(move |it| it.streams.into_iter().any(has_record))
    }

    /// A stream, then those of its object's parent, grandparent and so on.
    pub(super) fn lineage(&self, stream: StreamId) -> Vec<StreamId> {
        let parent = |stream: &StreamId| self.objects.get(stream)?.parent;
        let all = std::iter::successors(Some(stream), parent);
        all.take(self.objects.len()).collect()
    }

    /// A stream, with those of its snapshots if it feeds an object.
    pub(super) fn streams_of(&self, stream: StreamId) -> Vec<StreamId> {
        let object = self.objects.get(&stream);
        object.map_or(vec![stream], |object| object.streams.to_vec())
    }

    /// The span from the first record that a stream keeps to its last one, wherever they are.
    /// Offloaded records count from the trim point to the offload point.
    pub(super) fn kept(&self, stream: StreamId) -> Option<Span> {
        let local = self.kept_locally(stream);
        let Some(offloaded) = self.offloaded.get(&stream).map(OffloadedRecords::span) else {
            return local;
        };
        let end = local.map_or(offloaded.end, |it| it.end);
        Some(Span::new(offloaded.start, end))
    }

    /// The span from the first record of a stream that the units have to keep to its last one.
    pub(super) fn kept_locally(&self, stream: StreamId) -> Option<Span> {
        let usage = self.usage.get(&stream)?;
        let start = usage.first?.max(self.dropped_below(stream));
        let end = usage.last?.next();
        (start < end).then(|| Span::new(start, end))
    }

    /// The higher of a stream's trim point and its offload point.
    pub(super) fn dropped_below(&self, stream: StreamId) -> Position {
        let offloaded = self.offloaded.get(&stream).map(|it| it.span().end);
        offloaded
            .unwrap_or_default()
            .max(self.policy.trim_point(stream))
    }

    /// The bytes of `streams` on the units.
    pub(super) fn bytes(&self, streams: &[StreamId]) -> u64 {
        let all = streams.iter().filter_map(|stream| self.usage.get(stream));
        all.map(|usage| usage.bytes).sum()
    }

    /// The retention that was set for a stream, or else for its nearest ancestor.
    pub(super) fn own_retention(&self, stream: StreamId) -> Option<Retention> {
        let mut lineage = self.lineage(stream).into_iter();
        lineage.find_map(|it| self.policy.retention_of(it))
    }

    /// The local retention of a stream, and the stream for which it was set. An object follows that
    /// of its folder. Others have none, since their readers do not look into the archive.
    pub(super) fn local_retention(&self, stream: StreamId) -> Option<(StreamId, Retention)> {
        let owner = match self.objects.get(&stream) {
            Some(object) => object.parent.filter(|_| object.removed.is_none())?,
            None => stream,
        };
        Some((owner, *self.policy.local_retention().get(&owner)?))
    }

    /// The position below which records are older than `age_ms`.
    pub(super) fn older_than(&self, age_ms: Option<u64>) -> Position {
        let times = age_ms.zip(self.now_ms);
        times.map_or(Position::FIRST, |(age, now)| {
            self.policy.older_than(age, now)
        })
    }

    /// The position below which the retention of a stream keeps nothing. Objects keep no history
    /// by default, and other streams follow the retention of the log.
    pub(super) async fn released(
        &self,
        log: &Log,
        stream: StreamId,
    ) -> Result<Position, PlayError> {
        let object = self.objects.get(&stream);
        let released = match self.own_retention(stream) {
            _ if object.is_some_and(|it| it.removed.is_some()) => self.watermark,
            None if object.is_some() || stream == leases_stream() => self.watermark,
            None => self.policy.retained_from(self.now_ms),
            Some(Retention { age_ms, bytes }) => {
                let by_size = self.start_of_last(log, stream, bytes);
                by_size.await?.max(self.older_than(age_ms))
            }
        };
        Ok(released.min(self.watermark))
    }

    /// A position from which a stream has at least `bytes`, and little more.
    async fn start_of_last(
        &self,
        log: &Log,
        stream: StreamId,
        bytes: Option<u64>,
    ) -> Result<Position, PlayError> {
        let Some((bytes, offloaded)) = bytes.zip(self.offloaded.get(&stream)) else {
            return self.start_of_last_local(log, stream, bytes).await;
        };

        // The units may still count offloaded records.
        let above = Span::new(offloaded.span().end, Position(u64::MAX));
        let local = log.stream_bytes(stream, above).await?;
        if local <= bytes {
            return Ok(offloaded.start_of_last(bytes - local));
        }
        let start = self.start_of_last_local(log, stream, Some(bytes)).await?;
        Ok(start.max(above.start))
    }

    /// A position from which the units have at least `bytes` of a stream, and little more.
    pub(super) async fn start_of_last_local(
        &self,
        log: &Log,
        stream: StreamId,
        bytes: Option<u64>,
    ) -> Result<Position, PlayError> {
        let bytes = bytes.unwrap_or(u64::MAX);
        let enough = bytes.saturating_add(bytes / SIZE_SLACK);
        let kept = self.kept_locally(stream);
        let Some(kept) = kept.filter(|_| self.bytes(&[stream]) > enough) else {
            return Ok(Position::FIRST);
        };
        if bytes == 0 {
            return Ok(kept.end);
        }

        let mut searched = kept;
        while searched.len() > 1 {
            let middle = searched.start.plus(searched.len() / 2);
            match log
                .stream_bytes(stream, Span::new(middle, kept.end))
                .await?
            {
                found if found < bytes => searched.end = middle,
                found if found > enough => searched.start = middle,
                _ => return Ok(middle),
            }
        }
        Ok(searched.start)
    }

    /// True if a stream with a limit of age has a record at or above the position that `from`
    /// returns for that limit.
    pub(super) fn has_ageing_record(&self, from: impl Fn(u64) -> Position) -> bool {
        let is_ageing = |stream, owner, default: Retention| {
            let own = self.own_retention(owner).unwrap_or(default).age_ms;
            let local = self.local_retention(owner);
            let mut limits = own
                .into_iter()
                .chain(local.and_then(|(_, local)| local.age_ms));
            limits.any(|age_ms| {
                self.kept(stream)
                    .is_some_and(|kept| kept.end > from(age_ms))
            })
        };

        // R7: a mark is itself a record of the runtime.
        let mut objects = self
            .objects
            .values()
            .filter(|object| !RUNTIME.contains(&&*object.id.kind));
        let mut native = self.native_streams().filter(|id| *id != leases_stream());
        native.any(|stream| is_ageing(stream, stream, self.policy.retention()))
            || objects.any(|object| {
                // The log's limit leaves out snapshots, since each of its trims needs new ones.
                let [updates, snapshots @ ..] = object.streams;
                let has_own_limit = |stream| is_ageing(stream, updates, Retention::default());
                is_ageing(updates, updates, self.policy.retention())
                    || snapshots.into_iter().any(has_own_limit)
            })
    }
}
