//! Tests of AUTH-42: trusted replicas meet records that no honest client writes.

use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, Options};
use milonga_wire::{Position, Role, StreamId, StreamTrim};

use crate::codec::{
    self, CommitRecord, EncodedChange, ObjectId, ObjectWrite, PartHead, SnapshotManifest,
    TransactionPlace, VersionCheck, WideId, WideOutcome, WideRecord,
};
use crate::directory::{DirectoryEntry, DirectoryState, RemovedObject};
use crate::map::value::MovedValue;
use crate::map::{MapState, MapUpdate};
use crate::retention::{Retention, RetentionTask, RetentionUpdate, TimedEnd};
use crate::testing::{Cluster, pad_snapshots};
use crate::transaction::commit::tests::{move_one, value};
use crate::users::{PolicyChange, Users, UsersState, UsersUpdate};
use crate::wide::lookahead::PROGRESS_TIMEOUT;
use crate::{
    ImageWriter, Map, Object, ObjectPart, Objects, PartVersion, PlayError, RetentionPolicy,
    TransactionOutcome, Writes, snapshot, streams_of_object,
};

const OWN: StreamId = StreamId([1; 16]);
const VICTIM: StreamId = StreamId([2; 16]);

struct Site {
    cluster: Cluster,
    trusted: Log,
    /// May write the three streams of the map `OWN`.
    hostile: Log,
}

fn limited(cluster: &Cluster, streams: &[StreamId]) -> Log {
    let names = streams.iter().map(ToString::to_string).collect();
    let (host, caller) = cluster.connect_limited(Role::Writer, names);
    Log::new(host, caller, vec![cluster.address()], Options::default())
}

impl Site {
    fn new() -> Self {
        let cluster = Cluster::new(1, 1, 1);
        Self {
            trusted: cluster.client(Role::Trusted),
            hostile: limited(&cluster, &streams_of_object(MapState::KIND, OWN)),
            cluster,
        }
    }

    fn process(&self) -> Objects {
        Objects::new(&self.cluster.client(Role::Control))
    }

    fn map(&self, stream: StreamId) -> Map {
        self.process().host(stream)
    }

    async fn forge(&self, record: Bytes) -> Position {
        self.hostile.append_to(record, &[OWN]).await.unwrap()
    }

    async fn end(&self) -> Position {
        self.trusted.end().await.unwrap().counter
    }

    /// A snapshot with parts, in which `k` is 7.
    async fn save_victim(&self) -> (Position, SnapshotManifest) {
        let victim = self.map(VICTIM);
        pad_snapshots(&victim, &put()).await;
        victim.snapshot().await.unwrap();
        let all = snapshot::manifests(&self.trusted, victim.named()).await;
        all.unwrap().pop_last().unwrap()
    }
}

fn map_id(stream: StreamId) -> ObjectId {
    let kind = MapState::KIND.to_owned();
    ObjectId { stream, kind }
}

fn put() -> MapUpdate {
    MapUpdate::Put {
        key: "k".into(),
        value: "7".into(),
    }
}

fn change_each(streams: &[StreamId], change: &EncodedChange) -> CommitRecord {
    let write = |object| ObjectWrite {
        object,
        change: change.clone(),
    };
    CommitRecord {
        objects: streams.iter().copied().map(map_id).collect(),
        writes: (0..streams.len() as u32).map(write).collect(),
        ..CommitRecord::default()
    }
}

fn put_each(streams: &[StreamId]) -> CommitRecord {
    change_each(
        streams,
        &EncodedChange::Update(codec::bytes_of(&put()).into()),
    )
}

fn reset(stream: StreamId, manifest: Position) -> Bytes {
    codec::commit(change_each(&[stream], &EncodedChange::Reset(manifest))).unwrap()
}

/// Begins a wide transaction whose home is the first of `streams`.
async fn begin(log: &Log, streams: &[StreamId]) -> WideId {
    let record = codec::wide(WideRecord::Begin, &codec::share(put_each(streams)));
    let begin = log.append_to(record, &streams[..1]).await.unwrap();
    WideId {
        begin,
        home: streams[0],
    }
}

/// Appends a hold. Returns the outcome that commits there.
async fn hold(log: &Log, id: WideId, streams: &[StreamId]) -> WideOutcome {
    let record = codec::wide(WideRecord::Hold(id), b"");
    let position = log.append_to(record, streams).await.unwrap();
    let term = log.end().await.unwrap().term;
    WideOutcome {
        begin: id.begin,
        place: Some(TransactionPlace { position, term }),
        verdict: TransactionOutcome::Committed,
    }
}

fn vote(outcome: WideOutcome) -> Bytes {
    codec::wide(WideRecord::Vote(outcome), b"")
}

#[tokio::test(start_paused = true)]
async fn a_reset_does_not_copy_another_object() {
    let site = Site::new();
    let (manifest, _) = site.save_victim().await;

    site.forge(reset(OWN, manifest)).await;

    assert!(matches!(
        site.map(OWN).get(b"k").await,
        Err(PlayError::Trimmed(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_manifest_does_not_use_the_parts_of_another_object() {
    let site = Site::new();
    let (_, mut manifest) = site.save_victim().await;
    manifest.object = map_id(OWN);

    snapshot::publish(&site.hostile, manifest).await.unwrap();

    assert_eq!(value(&site.map(OWN), "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_manifest_that_refers_to_later_positions_is_dropped() {
    let site = Site::new();
    let (_, mut manifest) = site.save_victim().await;
    manifest.object = map_id(OWN);
    let mut forged = [manifest.clone(), manifest];
    forged[0].as_of = Position(1 << 40);
    forged[1].chunks = vec![Position(1 << 40)];

    for manifest in forged {
        snapshot::publish(&site.hostile, manifest).await.unwrap();
    }

    let listed = snapshot::list(&site.trusted, &map_id(OWN)).await.unwrap();
    assert!(listed.all.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_check_of_an_unlinked_object_is_never_decided() {
    let site = Site::new();
    let mut commit = put_each(&[OWN]);
    commit.objects.push(map_id(VICTIM));
    let check = |object| VersionCheck {
        object,
        part: ObjectPart::Key("k".into()),
        seen: PartVersion {
            count: 0,
            newest: None,
        },
    };
    commit.checks = vec![check(0), check(1)];

    let position = site.forge(codec::commit(commit).unwrap()).await;

    assert_eq!(value(&site.map(OWN), "k").await, 0);
    assert_eq!(
        site.process().transaction_outcome(position).await.unwrap(),
        None
    );
    site.process()
        .publish_outcomes(OWN, position)
        .await
        .unwrap();
    assert_eq!(site.end().await, position.next());
}

#[tokio::test(start_paused = true)]
async fn a_reset_of_an_unlinked_object_does_not_stop_it() {
    let site = Site::new();
    let id = begin(&site.hostile, &[OWN]).await;
    let share = WideRecord::Share(hold(&site.hostile, id, &[OWN]).await);
    site.forge(codec::wide(share, &reset(VICTIM, id.begin)))
        .await;
    site.forge(reset(VICTIM, id.begin)).await;
    let objects = site.process();
    let [_own, victim]: [Map; 2] = [OWN, VICTIM].map(|it| objects.host(it));

    objects.sync().await.unwrap();

    victim.read_local(|_| ()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_users_are_trimmed_only_to_their_snapshot() {
    let site = Site::new();
    let users = Users::of(&site.process());
    let add = |name: &str| UsersUpdate::Change(PolicyChange::EnsureUser(name.to_owned()));
    users.append(&add("a")).await.unwrap();
    let saved = users.snapshot().await.unwrap();
    let to = users.append(&add("b")).await.unwrap().next();
    let policy = RetentionPolicy::of(&Objects::new(&site.cluster.client(Role::Writer)));
    for stream in streams_of_object(UsersState::KIND, users.stream()) {
        let delete = RetentionUpdate::Delete(StreamTrim { stream, to });
        policy.update(&delete).await.unwrap();
    }

    let mut task = RetentionTask::new(&site.process());
    task.work().await.unwrap();

    let trimmed = site.trusted.stream_trimmed(users.stream()).await;
    assert_eq!(trimmed.unwrap(), saved.as_of);
    let admin = RetentionPolicy::of(&site.process());
    admin
        .trim_stream(users.stream(), saved.as_of)
        .await
        .unwrap();
    let users = Users::of(&site.process());
    assert_eq!(users.read(|it| it.policy().users().len()).await.unwrap(), 2);
}

#[test]
fn a_snapshot_of_the_directory_cannot_list_the_users() {
    let entry = DirectoryEntry {
        kind: UsersState::KIND.to_owned(),
        stream: UsersState::stream(),
        since: Position(9),
        parent: None,
    };
    let mut image = ImageWriter::default();
    // The first version of the head, with one name.
    image.write(&(0_u8, 1_u64));
    image.write(&("listed", &entry));
    let name = "removed".to_owned();
    image.write(&(
        OWN,
        RemovedObject {
            name,
            entry,
            at: Position(9),
        },
    ));

    let restored = DirectoryState::restore(&mut image.read_back(1_000).unwrap());

    assert_eq!(restored.unwrap(), DirectoryState::default());
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_hold_gets_no_share() {
    let site = Site::new();
    let id = begin(&site.hostile, &[OWN, VICTIM]).await;
    site.forge(vote(hold(&site.hostile, id, &[OWN]).await))
        .await;
    let before = site.trusted.end_of(&[VICTIM]).await.unwrap().streams;

    site.map(OWN).snapshot().await.unwrap();

    assert_eq!(
        site.trusted.end_of(&[VICTIM]).await.unwrap().streams,
        before
    );
}

/// WIDE-5: the hold is left only in the second stream of its group.
#[tokio::test(start_paused = true)]
async fn a_group_gets_its_share_after_one_of_its_objects_was_freed() {
    let site = Site::new();
    let streams: Vec<_> = (1..=66).map(|it| StreamId([it; 16])).collect();
    let id = begin(&site.trusted, &streams).await;
    hold(&site.trusted, id, &streams[..64]).await;
    let outcome = hold(&site.trusted, id, &streams[64..]).await;
    let to = site.trusted.append_to(vote(outcome), &[OWN]).await.unwrap();
    let control = site.cluster.client(Role::Control);
    let trim = async |stream| {
        control
            .trim_streams(&[StreamTrim { stream, to }])
            .await
            .unwrap();
    };

    trim(streams[64]).await;
    site.map(OWN).snapshot().await.unwrap();
    trim(OWN).await;

    assert_eq!(value(&site.map(streams[65]), "k").await, 7);
}

#[tokio::test(start_paused = true)]
async fn a_hold_does_not_end_the_transaction_of_other_streams() {
    let site = Site::new();
    let id = begin(&site.trusted, &[VICTIM]).await;
    hold(&site.hostile, id, &[OWN]).await;
    let before = site.trusted.end_of(&[VICTIM]).await.unwrap().streams;

    site.map(OWN).sync().await.unwrap();

    assert_eq!(
        site.trusted.end_of(&[VICTIM]).await.unwrap().streams,
        before
    );
}

/// WIDE-3.
#[tokio::test(start_paused = true)]
async fn only_the_writer_of_a_transaction_commits_it() {
    let site = Site::new();
    let id = begin(&site.trusted, &[OWN, VICTIM]).await;

    site.forge(vote(hold(&site.trusted, id, &[OWN, VICTIM]).await))
        .await;

    assert_eq!(value(&site.map(VICTIM), "k").await, 0);
}

fn moved(from: Position, to: Position) -> Bytes {
    let moved = MovedValue {
        key: "k".into(),
        from,
        to: Some(to),
    };
    codec::update(&MapUpdate::Moved(vec![moved])).unwrap()
}

/// A successful read would confirm a guess of the value.
#[tokio::test(start_paused = true)]
async fn a_map_does_not_read_the_values_of_another() {
    let site = Site::new();
    let objects = site.process();
    let [own, victim]: [Map; 2] = [OWN, VICTIM].map(|it| objects.host(it));
    own.keep_in_log(Some(1)).await.unwrap();
    victim.keep_in_log(Some(1)).await.unwrap();
    let mut writes = Writes::new();
    writes.put(&own, "other", "1");
    writes.put(&victim, "k", "7");
    let shared = objects.append(writes).await.unwrap();
    let foreign = victim.put("k", "7").await.unwrap();
    assert_eq!(value(&victim, "k").await, 7);

    for to in [shared, foreign] {
        site.forge(moved(own.put("k", "7").await.unwrap(), to))
            .await;

        assert!(matches!(
            own.get(b"k").await,
            Err(PlayError::ValueTrimmed(_))
        ));
        let both = objects.transact(|txn| txn.get(&victim, b"k").and_then(|_| txn.get(&own, b"k")));
        assert!(both.await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_circle_of_moves_is_not_followed() {
    let site = Site::new();
    let own = site.map(OWN);
    let empty = own.keep_in_log(Some(1)).await.unwrap();
    site.forge(moved(own.put("k", "7").await.unwrap(), empty))
        .await;
    site.forge(moved(empty, empty)).await;

    let page = own
        .read(|it| it.scan(&crate::Keys::all(), 1))
        .await
        .unwrap();

    assert!(matches!(
        own.fetch(page).await,
        Err(PlayError::ValueTrimmed(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn many_unfinished_writes_share_their_wait() {
    let site = Site::new();
    for number in 0..10 {
        let head = PartHead {
            id: [number; 16],
            number: 0,
            count: 2,
        };
        site.forge(codec::wide(WideRecord::Part(head), b"")).await;
        hold(&site.hostile, begin(&site.hostile, &[OWN]).await, &[OWN]).await;
        begin(&site.hostile, &[OWN]).await;
    }
    let (own, clock) = (site.map(OWN), &site.trusted.host().clock);

    clock
        .within(PROGRESS_TIMEOUT * 3, own.sync())
        .await
        .unwrap()
        .unwrap();
    clock
        .within(PROGRESS_TIMEOUT * 3, own.snapshot())
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_withheld_record_stops_only_its_objects_until_their_next_snapshot() {
    let site = Site::new();
    let streams = [VICTIM, StreamId([3; 16])];
    let objects = Objects::new(&limited(&site.cluster, &streams));
    let [victim, other]: [Map; 2] = streams.map(|it| objects.host(it));
    objects.sync().await.unwrap();

    let record = codec::update(&put()).unwrap();
    site.trusted
        .append_to(record, &[OWN, VICTIM])
        .await
        .unwrap();

    assert_eq!(value(&other, "k").await, 0);
    assert!(matches!(victim.sync().await, Err(PlayError::Withheld(_))));
    site.map(VICTIM).snapshot().await.unwrap();
    assert_eq!(value(&victim, "k").await, 7);
}

#[tokio::test(start_paused = true)]
async fn a_hold_with_a_forbidden_home_stops_only_its_objects() {
    let site = Site::new();
    let streams = [OWN, StreamId([3; 16])];
    let objects = Objects::new(&limited(&site.cluster, &streams));
    let [_own, other]: [Map; 2] = streams.map(|it| objects.host(it));
    objects.sync().await.unwrap();

    hold(&site.hostile, begin(&site.trusted, &[VICTIM]).await, &[OWN]).await;

    assert_eq!(value(&other, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_share_is_read_back_past_the_withheld_hold_of_another_group() {
    let site = Site::new();
    let id = begin(&site.trusted, &[VICTIM]).await;
    let outcome = hold(&site.trusted, id, &[VICTIM]).await;
    let entry = site
        .hostile
        .read(outcome.place.unwrap().position)
        .await
        .unwrap();
    let writes = codec::share(put_each(&[OWN]));
    site.forge(codec::wide(WideRecord::Share(outcome), &writes))
        .await;

    let own: Map = Objects::new(&site.hostile).host(OWN);

    assert_eq!(own.updates_at(&entry).await.unwrap(), Some(vec![put()]));
}

/// R9.
#[tokio::test(start_paused = true)]
async fn a_withheld_manifest_counts_as_unreadable() {
    let site = Site::new();
    let streams = [snapshot::stream_of(&map_id(OWN)), VICTIM];
    let position = site.trusted.append_to("m", &streams).await.unwrap();

    let listed = snapshot::list(&site.hostile, &map_id(OWN)).await.unwrap();

    assert_eq!(listed.unreadable, Some(position));
}

#[tokio::test(start_paused = true)]
async fn a_withheld_snapshot_is_not_reported_as_lost() {
    let site = Site::new();
    let to = site.map(OWN).put("k", "7").await.unwrap().next();
    let streams = [snapshot::stream_of(&map_id(OWN)), VICTIM];
    let position = site.trusted.append_to("m", &streams).await.unwrap();
    let control = site.cluster.client(Role::Control);
    let trims = [StreamTrim { stream: OWN, to }];
    control.trim_streams(&trims).await.unwrap();

    let own: Map = Objects::new(&site.hostile).host(OWN);

    let error = own.get(b"k").await.err();
    assert!(
        matches!(error, Some(PlayError::Withheld(at)) if at == position),
        "{error:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_trim_point_beyond_the_end_stops_no_trim() {
    let site = Site::new();
    let to = site.trusted.append_to("a", &[VICTIM]).await.unwrap().next();
    let writer = site.cluster.client(Role::Writer);
    let policy = RetentionPolicy::of(&Objects::new(&writer));
    let forged = StreamId([77; 16]);
    let trims = [VICTIM, forged].map(|stream| StreamTrim { stream, to });
    policy
        .update(&RetentionUpdate::Trim(trims.to_vec()))
        .await
        .unwrap();
    policy.snapshot().await.unwrap();
    let all = snapshot::manifests(&writer, policy.named()).await;
    let (_, mut manifest) = all.unwrap().pop_last().unwrap();
    let mut image = manifest.inline.to_vec();
    // The trim point is the byte after the id of its stream.
    let offset = image.windows(16).rposition(|it| it == forged.0).unwrap() + 16;
    image[offset] = 127;
    manifest.crc = crc32fast::hash(&image);
    manifest.inline = image.into();
    snapshot::publish(&writer, manifest).await.unwrap();
    let admin = RetentionPolicy::of(&site.process());
    assert_eq!(admin.trim_point(forged).await.unwrap(), Position(127));

    RetentionTask::new(&site.process()).work().await.unwrap();

    assert_eq!(site.trusted.stream_trimmed(VICTIM).await.unwrap(), to);
    assert_eq!(admin.trim_point(forged).await.unwrap(), Position::FIRST);
}

#[tokio::test(start_paused = true)]
async fn a_mark_with_the_most_bytes_does_not_overflow() {
    let site = Site::new();
    let policy = RetentionPolicy::of(&Objects::new(&site.cluster.client(Role::Writer)));
    let retention = Retention {
        age_ms: None,
        bytes: Some(1 << 30),
    };
    let mark = TimedEnd {
        wall_ms: u64::MAX,
        end: Position::FIRST,
        bytes: u64::MAX,
    };
    for update in [
        RetentionUpdate::Retain(retention),
        RetentionUpdate::Mark(mark),
    ] {
        policy.update(&update).await.unwrap();
    }
    for _ in 0..8 {
        site.trusted.append_to("a", &[VICTIM]).await.unwrap();
    }

    RetentionTask::new(&site.process()).work().await.unwrap();

    assert!(
        policy
            .read(|it| it.newest_mark() != Some(mark))
            .await
            .unwrap()
    );
}

#[tokio::test(start_paused = true)]
async fn honest_writers_use_maps_leases_and_transactions() {
    let many: Vec<_> = (1..=66).map(|it| StreamId([it; 16])).collect();
    for allowed in [&[], &many[..]] {
        let site = Site::new();
        let objects = Objects::new(&limited(&site.cluster, allowed));
        let maps: Vec<Map> = many.iter().map(|it| objects.host(*it)).collect();
        let mut writes = Writes::new();
        for map in &maps {
            writes.put(map, "k", "7");
        }

        objects.append(writes).await.unwrap();
        move_one(&objects, [&maps[0], &maps[65]], "k").await;
        let lease = maps[0].grant(Duration::from_secs(2)).await.unwrap();
        maps[0].put_leased("l", "1", lease.id()).await.unwrap();
        site.trusted.host().clock.sleep(lease.ttl() * 3).await;

        assert_eq!(value(&site.map(many[65]), "k").await, 8);
        assert_eq!(value(&site.map(many[0]), "l").await, 1);
        lease.revoke().await.unwrap();
        assert_eq!(value(&maps[0], "l").await, 0);
    }
}
