//! Tests of maps, on a cluster in memory.

use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::{Log, Options};
use milonga_wire::{Role, Span};

use super::*;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::process;
use crate::{Object, Objects, OperationError};

fn writer(cluster: &Cluster) -> (Log, Map) {
    let log = cluster.client(Role::Trusted);
    let map = map_of(&log, "m");
    (log, map)
}

fn map_of(log: &Log, name: &str) -> Map {
    Objects::new(log).host(milonga_wire::StreamId::of_name(name))
}

#[allow(clippy::unnecessary_wraps, reason = "it is what reads answer")]
fn found(value: &str, version: u64) -> Option<VersionedValue> {
    Some(VersionedValue {
        value: Bytes::copy_from_slice(value.as_bytes()),
        version: Position(version),
    })
}

/// O4; Tango (SOSP '13), "Tango Objects": an accessor plays to the end first.
#[tokio::test(start_paused = true)]
async fn an_acknowledged_write_is_read_by_every_client() {
    let cluster = Cluster::new(2, 2, 1);
    let (_, one) = writer(&cluster);
    let (_, other) = writer(&cluster);

    let version = one.put("k", "a").await.unwrap();
    assert_eq!(other.get(b"k").await.unwrap(), found("a", version.0));
    let version = other.put("k", "b").await.unwrap();
    assert_eq!(one.get(b"k").await.unwrap(), found("b", version.0));
    one.delete("k").await.unwrap();
    assert_eq!(other.get_stale(b"k"), found("a", 0).map(StoredEntry::from));
    assert_eq!(other.get(b"k").await.unwrap(), None);
}

/// O4, with an age: a young copy is read without a request, and an older one is not returned.
#[tokio::test(start_paused = true)]
async fn a_copy_is_read_without_requests_until_it_is_too_old() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, map) = writer(&cluster);
    let (_, other) = writer(&cluster);
    let view = map;
    let second = Duration::from_secs(1);
    assert_eq!(view.read_within(second, MapState::len).await.unwrap(), 0);
    other.put("k", "a").await.unwrap();

    cluster.rule(|_, _| Some(Fault::Down));
    assert_eq!(view.read_within(second, MapState::len).await.unwrap(), 0);
    log.host().clock.sleep(second).await;
    log.host().clock.sleep(second).await;
    assert!(view.read_within(second, MapState::len).await.is_err());
    cluster.heal();
    assert_eq!(view.read_within(second, MapState::len).await.unwrap(), 1);
}

/// O6: the order in the log decides, not the order of the calls.
#[tokio::test(start_paused = true)]
async fn of_many_conditional_writes_one_wins_and_every_replica_says_which() {
    let cluster = Cluster::new(2, 2, 4);
    let maps: Vec<Map> = (0..5).map(|_| writer(&cluster).1).collect();

    let writes = maps.iter().zip(["a", "b", "c", "d", "e"]);
    let outcomes: Vec<CasResult> =
        join_all(writes.map(|(map, value)| map.cas("lock", ExpectedValue::Absent, value)))
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect();

    let won: Vec<usize> = (0..5)
        .filter(|index| matches!(outcomes[*index], CasResult::Done(_)))
        .collect();
    assert_eq!(won.len(), 1, "{outcomes:?}");
    let held = maps[0].get(b"lock").await.unwrap();
    for (index, outcome) in outcomes.iter().enumerate() {
        match outcome {
            CasResult::Done(position) => assert_eq!(held.as_ref().unwrap().version, *position),
            CasResult::Conflict { found, position } => {
                assert_eq!(*found, held.clone().map(StoredEntry::from));
                let again = maps[won[0]].outcome_at(*position).await.unwrap();
                let conflict = MapOutcome::Conflict(found.clone());
                assert_eq!(again, Some(conflict), "{index}");
            }
        }
    }
}

/// O6: counting with compare-and-set loses no step.
#[tokio::test(start_paused = true)]
async fn counting_with_compare_and_set_loses_nothing() {
    let cluster = Cluster::new(2, 2, 2);
    let maps: Vec<Map> = (0..4).map(|_| writer(&cluster).1).collect();
    maps[0].put("n", "0").await.unwrap();

    let count = |map: Map| async move {
        for _ in 0..5 {
            loop {
                let now = map.get(b"n").await.unwrap().unwrap();
                let number: u32 = std::str::from_utf8(&now.value).unwrap().parse().unwrap();
                let next = (number + 1).to_string();
                let done = map
                    .cas("n", ExpectedValue::Version(now.version), next)
                    .await;
                if matches!(done.unwrap(), CasResult::Done(_)) {
                    break;
                }
            }
        }
    };
    join_all(maps.iter().cloned().map(count)).await;

    let total = maps[3].get(b"n").await.unwrap().unwrap();
    assert_eq!(total.value, "20");
}

#[tokio::test(start_paused = true)]
async fn a_conditional_delete_removes_only_what_was_expected() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, map) = writer(&cluster);
    map.put("", "of the empty key").await.unwrap();
    map.get(b"").await.unwrap();
    cluster.forget();

    let wrong = map
        .delete_if("", ExpectedValue::value("other"))
        .await
        .unwrap();
    let right = map
        .delete_if("", ExpectedValue::Version(Position(0)))
        .await
        .unwrap();

    let conflict = CasResult::Conflict {
        position: Position(1),
        found: found("of the empty key", 0).map(StoredEntry::from),
    };
    assert_eq!(wrong, conflict);
    assert_eq!(right, CasResult::Done(Position(2)));
    // Nothing lay between the state here and the updates, so nothing was asked or read.
    assert_eq!(cluster.seen("q", "end") + cluster.seen("u", "read"), 0);
    assert_eq!(cluster.seen("q", "tail"), 0);
    assert_eq!(map.get(b"").await.unwrap(), None);
}

/// O6: records of others before an update cost no request, unless they change the map. Then only
/// they are read.
#[tokio::test(start_paused = true)]
async fn a_conditional_update_after_records_of_others_confirms_no_end() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, map) = writer(&cluster);
    let (other_log, other) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    map.get(b"k").await.unwrap();
    other_log.append("elsewhere").await.unwrap();
    cluster.forget();
    let done = map.cas("k", ExpectedValue::value("a"), "b").await.unwrap();
    assert_eq!(done, CasResult::Done(Position(2)));
    assert_eq!(cluster.seen("q", "end") + cluster.seen("u", "read"), 0);
    assert_eq!(cluster.seen("q", "tail"), 0);

    other.put("k", "c").await.unwrap();
    cluster.forget();
    let lost = map.cas("k", ExpectedValue::value("b"), "d").await.unwrap();
    assert!(matches!(lost, CasResult::Conflict { .. }));
    assert_eq!(cluster.seen("q", "end"), 0);
    assert_eq!(cluster.seen("q", "tail"), 0);
    assert!(cluster.seen("u", "read") > 0);
}

/// The backpointers of a token say nothing in a later term, so what lies before is not known yet.
#[tokio::test(start_paused = true)]
async fn an_update_that_outlives_its_term_follows_those_of_others() {
    let cluster = Cluster::new(1, 1, 1);
    let (log, map) = writer(&cluster);
    let (_, other) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    map.get(b"k").await.unwrap();
    other.put("k", "b").await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::HoldReply(gate.clone())));

    let late = tokio::spawn(async move { map.cas("k", ExpectedValue::value("a"), "c").await });
    gate.arrived().await;
    cluster.next_term().await;
    log.newest_layout().await.unwrap();
    gate.open();

    let outcome = late.await.unwrap().unwrap();
    assert!(matches!(outcome, CasResult::Conflict { .. }), "{outcome:?}");
}

/// One query for the end serves all waiting readers, but (H43) never a reader that arrived after it
/// began.
#[tokio::test(start_paused = true)]
async fn readers_share_rounds_that_begin_after_them() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, reader) = writer(&cluster);
    let (_, other) = writer(&cluster);
    other.put("k", "old").await.unwrap();
    reader.get(b"k").await.unwrap();
    cluster.forget();

    // The first reader's end is confirmed, but the reply is delayed.
    let gate = Gate::new();
    cluster.rule(once("q", "end", Fault::HoldReply(gate.clone())));
    let early = reader.clone();
    let early = tokio::spawn(async move { early.get(b"k").await });
    gate.arrived().await;
    other.put("k", "new").await.unwrap();
    let late: Vec<_> = (0..50)
        .map(|_| {
            let reader = reader.clone();
            tokio::spawn(async move { reader.get(b"k").await })
        })
        .collect();
    tokio::task::yield_now().await;
    gate.open();

    for late in late {
        assert_eq!(late.await.unwrap().unwrap(), found("new", 1));
    }
    early.await.unwrap().unwrap();
    assert_eq!(cluster.seen("q", "end"), 2);
    assert_eq!(cluster.seen("q", "tail"), 0);
}

/// Found between regions: a reader looked for updates of its own process, as for holes, while those
/// waited for it.
#[tokio::test(start_paused = true)]
async fn readers_wait_for_updates_of_their_own_process_instead_of_reading_them() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, map) = writer(&cluster);
    map.cas("k", ExpectedValue::Absent, "a").await.unwrap();
    cluster.forget();
    let gate = Gate::new();
    cluster.rule(once("u", "write", Fault::HoldReply(gate.clone())));
    let updating = map.cas("k", ExpectedValue::Version(Position(0)), "b");
    let reading = async {
        gate.arrived().await;
        let slow = async {
            log.host().clock.sleep(Duration::from_millis(300)).await;
            gate.open();
        };
        futures_util::future::join(map.get(b"k"), slow).await.0
    };
    let (updated, read) = futures_util::future::join(updating, reading).await;
    updated.unwrap();
    assert_eq!(read.unwrap(), found("b", 1));
    assert_eq!(
        cluster.count(|seen| seen.request.verb().contains("read")),
        0
    );
}

/// If the reader that leads a round is dropped, the next one takes over. No update is lost or
/// applied twice.
#[tokio::test(start_paused = true)]
async fn a_read_that_is_given_up_leaves_the_view_as_it_should_be() {
    let cluster = Cluster::new(2, 2, 1);
    let (_, reader) = writer(&cluster);
    let (_, other) = writer(&cluster);
    for number in 0..20 {
        other.put("k", number.to_string()).await.unwrap();
    }
    for micros in (50..2_000).step_by(100) {
        let given_up = Duration::from_micros(micros);
        let clock = other.log().host().clock.clone();
        let _ = clock.within(given_up, reader.get(b"k")).await;
        assert!(reader.applied() <= Some(Position(19)));
    }
    assert_eq!(reader.get(b"k").await.unwrap(), found("19", 19));
}

/// O3. Regression: one append to a stream named `directory` made all objects unusable.
#[tokio::test(start_paused = true)]
async fn records_of_users_in_the_streams_of_objects_are_skipped() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, _) = writer(&cluster);
    let open = async || Map::open(&Objects::new(&log), "m").await.unwrap();
    let map = open().await;
    let streams = [map.stream(), milonga_wire::StreamId::of_name("directory")];

    for record in ["{}", "", "\0avro", "\x08\x01"] {
        log.append_to(record, &streams).await.unwrap();
    }
    let position = map.put("k", "a").await.unwrap();

    for map in [map, open().await] {
        assert_eq!(map.get(b"k").await.unwrap(), found("a", position.0));
    }
}

/// O3: skipping an unreadable record would leave this replica with a different state than newer
/// programs.
#[tokio::test(start_paused = true)]
async fn an_operation_of_a_newer_program_stops_the_map_there() {
    let cluster = Cluster::new(1, 2, 1);
    let (log, map) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    let newer = Bytes::from_static(&[2, 0, 0, 0]);
    let position = log.append_to(newer, &[map.stream()]).await.unwrap();
    map.put("k", "b").await.unwrap();

    for _ in 0..2 {
        let stopped = map.get(b"k").await;
        assert!(
            matches!(
                stopped,
                Err(PlayError::Operation {
                    position: at,
                    why: OperationError::Newer { found: 2 }
                }) if at == position
            ),
            "{stopped:?}"
        );
        assert_eq!(map.get_stale(b"k"), found("a", 0).map(StoredEntry::from));
    }
    let undecided = map.cas("k", ExpectedValue::Absent, "c").await;
    assert!(
        matches!(
            undecided,
            Err(DecideError::Undecided {
                position: Position(3),
                ..
            })
        ),
        "{undecided:?}"
    );
}

/// Holes left by dead writers in the map's own stream are filled and skipped.
#[tokio::test(start_paused = true)]
async fn holes_in_the_stream_of_a_map_do_not_stop_it() {
    let cluster = Cluster::new(2, 2, 2);
    let (_, map) = writer(&cluster);
    let (_, other) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    cluster.burn(3, &[map.stream()]);
    map.put("k", "b").await.unwrap();
    cluster.burn(2, &[map.stream()]);

    assert_eq!(other.get(b"k").await.unwrap(), found("b", 4));
    assert_eq!(other.played(), Position(7));
    map.put("k", "c").await.unwrap();
    assert_eq!(other.get(b"k").await.unwrap(), found("c", 7));
}

/// O5: a lost sequencer forgets positions issued in vain, and its successor issues them again.
#[tokio::test(start_paused = true)]
async fn positions_that_are_issued_again_are_played_though_the_view_had_passed_them() {
    let cluster = Cluster::new(2, 2, 2);
    let (_, map) = writer(&cluster);
    let (_, reader) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    cluster.burn(9, &[]);
    reader.get(b"k").await.unwrap();
    assert_eq!(reader.played(), Position(10));

    cluster.restart_sequencer("q-0");
    let layout = cluster.next_term().await;
    assert_eq!(layout.open_segment().start, Position(1));
    let other = cluster.client(Role::Trusted);
    for _ in 0..11 {
        other.append("unrelated").await.unwrap();
    }
    reader.get(b"k").await.unwrap();
    let version = map.put("k", "b").await.unwrap();

    assert_eq!(version, Position(12));
    assert_eq!(reader.get(b"k").await.unwrap(), found("b", 12));

    // Once more, with the stream's own record at a position that the view has passed.
    cluster.burn(5, &[]);
    reader.get(b"k").await.unwrap();
    cluster.restart_sequencer("q-0");
    cluster.next_term().await;
    assert_eq!(map.put("k", "c").await.unwrap(), Position(13));
    cluster.burn(20, &[]);
    assert_eq!(reader.get(b"k").await.unwrap(), found("c", 13));
}

/// H26: a trim does not affect a map that was idle meanwhile, but stops one that was not replayed
/// before it.
#[tokio::test(start_paused = true)]
async fn a_trim_stops_only_a_view_that_missed_something() {
    let cluster = Cluster::new(2, 2, 2);
    let (log, map) = writer(&cluster);
    let (_, idle) = writer(&cluster);
    let (_, late) = writer(&cluster);
    let (_, elsewhere) = writer(&cluster);
    let elsewhere = map_of(elsewhere.log(), "elsewhere");
    map.put("k", "a").await.unwrap();
    assert_eq!(idle.get(b"k").await.unwrap(), found("a", 0));
    for _ in 0..10 {
        log.append("unrelated").await.unwrap();
    }
    elsewhere.put("x", "y").await.unwrap();
    cluster
        .client(Role::Control)
        .trim(Position(8))
        .await
        .unwrap();
    let version = map.put("k", "b").await.unwrap();

    assert_eq!(idle.get(b"k").await.unwrap(), found("b", version.0));
    assert_eq!(elsewhere.get(b"x").await.unwrap(), found("y", 11));
    let stopped = late.get(b"k").await;
    assert!(
        matches!(stopped, Err(PlayError::Trimmed(Position(0)))),
        "{stopped:?}"
    );
    let at = idle.get_at(b"k", Position(9)).await;
    assert!(
        matches!(at, Err(AtError::Play(PlayError::Trimmed(_)))),
        "{at:?}"
    );
    let watched = idle.watch(Keys::all(), Position(0)).next_ready().await;
    assert!(matches!(watched, Err(PlayError::Trimmed(_))), "{watched:?}");
    // All updates of the copy lie below, so nothing can be missed.
    let mut watch = idle.watch(Keys::all(), version.next());
    assert_eq!(watch.next_ready().await.unwrap(), None);
}

/// H32, O3.
#[tokio::test(start_paused = true)]
async fn a_lost_update_stops_the_map_and_is_named() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, map) = writer(&cluster);
    let (_, reader) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    assert_eq!(reader.get(b"k").await.unwrap(), found("a", 0));
    for value in ["b", "c"] {
        map.put("k", value).await.unwrap();
    }
    cluster.damage("u-00", 1);
    cluster.damage("u-01", 1);

    let stopped = reader.get(b"k").await;
    assert!(
        matches!(stopped, Err(PlayError::Lost(Position(1)))),
        "{stopped:?}"
    );
    assert_eq!(reader.get_stale(b"k"), found("a", 0).map(StoredEntry::from));
}

#[tokio::test(start_paused = true)]
async fn a_map_can_be_read_as_it_was_at_any_position() {
    let cluster = Cluster::new(2, 2, 2);
    let (log, map) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    log.append("unrelated").await.unwrap();
    map.delete("k").await.unwrap();
    map.put("k", "c").await.unwrap();

    let mut was = vec![];
    for position in (0..4).map(Position) {
        was.push(map.get_at(b"k", position).await.unwrap());
    }
    assert_eq!(was, [found("a", 0), found("a", 0), None, found("c", 3)]);
    let beyond = map.at(Position(4)).await;
    assert!(
        matches!(
            beyond,
            Err(AtError::BeyondEnd {
                end: Position(4),
                ..
            })
        ),
        "{beyond:?}"
    );
    assert_eq!(cluster.seen("u", "fill"), 0);
}

fn summary(change: &KeyChange) -> (u64, String, Option<String>) {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    (
        change.position.0,
        text(&change.key),
        change.value.as_ref().map(text),
    )
}

async fn all_ready(watch: &mut Watch) -> Vec<(u64, String, Option<String>)> {
    let mut changes = vec![];
    while let Some(change) = watch.next_ready().await.unwrap() {
        changes.push(summary(&change));
    }
    changes
}

/// Each change once, in order, without a gap. Updates without effect are left out.
#[tokio::test(start_paused = true)]
async fn a_watch_returns_each_change_once_from_its_start_position() {
    let cluster = Cluster::new(2, 2, 2);
    let (_, map) = writer(&cluster);
    let (_, other) = writer(&cluster);
    let mut whole = other.watch(Keys::prefix("k"), Position::FIRST);
    map.put("k1", "a").await.unwrap();
    map.delete("k2").await.unwrap();
    map.cas("k1", ExpectedValue::Absent, "lost").await.unwrap();
    map.cas("k1", ExpectedValue::value("a"), "b").await.unwrap();
    cluster.burn(1, &[map.stream()]);
    map.put("j", "of no interest").await.unwrap();
    map.delete("k1").await.unwrap();

    let change =
        |position, value: Option<&str>| (position, "k1".to_owned(), value.map(ToOwned::to_owned));
    let changes = [change(0, Some("a")), change(3, Some("b")), change(6, None)];
    assert!(whole.next_ready().await.unwrap().is_some());
    assert_eq!(whole.position(), Position(3));
    assert_eq!(all_ready(&mut whole).await, changes[1..]);
    assert_eq!(whole.position(), Position(7));
    assert_eq!(all_ready(&mut whole).await, []);
    let mut late = other.watch(Keys::prefix("k"), Position(1));
    assert_eq!(all_ready(&mut late).await, changes[1..]);
    // The watch starts with a copy, so nothing is read again.
    cluster.forget();
    let mut ahead = other.watch(Keys::prefix("k"), Position(7));
    assert_eq!(all_ready(&mut ahead).await, []);
    assert_eq!(cluster.seen("u", "read"), 0);

    map.put("k1", "c").await.unwrap();
    for watch in [&mut whole, &mut late, &mut ahead] {
        assert_eq!(all_ready(watch).await, [change(7, Some("c"))]);
    }
}

/// O3: a watch that missed trimmed changes reports that.
#[tokio::test(start_paused = true)]
async fn a_watch_that_missed_trimmed_records_does_not_wait_forever() {
    let cluster = Cluster::new(2, 2, 3);
    let (_, [map]) = process(&cluster, ["m"]);
    let (_, [idle]) = process(&cluster, ["m"]);
    map.put("k", "1").await.unwrap();
    let mut watch = idle.watch(Keys::all(), Position::FIRST);
    assert!(watch.next_ready().await.unwrap().is_some());
    assert_eq!(watch.next_ready().await.unwrap(), None);
    let missed = map.put("k", "2").await.unwrap();
    map.snapshot().await.unwrap();
    let control = cluster.client(Role::Control);
    control.trim(missed.next()).await.unwrap();
    let found = watch.next_ready().await;
    assert!(matches!(found, Err(PlayError::Trimmed(_))), "{found:?}");

    // Found by a user: the position suggested for a restart was refused, too.
    let earliest = watch.earliest().await.unwrap().unwrap();
    let mut next = idle.watch(Keys::all(), earliest);
    assert_eq!(next.next_ready().await.unwrap(), None);
    let mut earlier = idle.watch(Keys::all(), Position(earliest.0 - 1));
    let found = earlier.next_ready().await;
    assert!(matches!(found, Err(PlayError::Trimmed(_))), "{found:?}");
}

/// O3; found by `sim --scenario transactions` at seed 83: a watch that begins with a copy of the
/// map knows the map's idempotency keys.
#[tokio::test(start_paused = true)]
async fn a_watch_that_begins_in_the_middle_returns_no_repeated_update() {
    let cluster = Cluster::new(1, 2, 3);
    let map: Map =
        Objects::new(&cluster.client(Role::Trusted)).host(milonga_wire::StreamId::of_name("a"));
    let once = crate::IdempotencyKey {
        key: Bytes::from("o"),
        lifetime: 1_000,
    };
    let put = |value: &'static str| MapUpdate::Put {
        key: Bytes::from("k"),
        value: Bytes::from(value),
    };
    let first = map.update_once(once.clone(), &put("1")).await;
    let mut watch = map.watch(Keys::all(), first.unwrap().0.next());
    assert_eq!(watch.next_ready().await.unwrap(), None);

    map.update_once(once, &put("2")).await.unwrap();
    // A watch replays nothing until the map changes.
    let next = map.put("other", "3").await.unwrap();

    let found = watch.next_ready().await.unwrap();
    assert_eq!(found.map(|change| change.position), Some(next));
    assert_eq!(watch.next_ready().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_watch_waits_for_changes_and_survives_trouble() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, map) = writer(&cluster);
    let (_, other) = writer(&cluster);
    let mut watch = other.watch(Keys::all(), Position::FIRST);
    let writing = async {
        for number in 0..10_u32 {
            map.put("k", number.to_string()).await.unwrap();
            if number % 3 == 0 {
                cluster.next_term().await;
            }
        }
    };
    let watching = async {
        let mut positions = vec![];
        while positions.len() < 10 {
            positions.push(watch.next().await.unwrap().position);
        }
        positions
    };

    let both = futures_util::future::join(watching, writing);
    let (positions, ()) = Box::pin(both).await;

    assert!(
        positions.windows(2).all(|pair| pair[0] < pair[1]),
        "{positions:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn keys_and_values_over_a_limit_are_refused_before_anything_is_asked() {
    let cluster = Cluster::new(1, 2, 1);
    let (_, map) = writer(&cluster);
    let key = map.put(vec![0; KEY_BYTES_MAX + 1], "v").await;
    let value = map.put("k", vec![0; 1 << 20]).await;

    for refused in [key, value] {
        assert!(
            matches!(refused, Err(UpdateError::TooLarge { .. })),
            "{refused:?}"
        );
    }
    assert_eq!(cluster.count(|_| true), 0);
    let largest = vec![0; (1 << 20) - KEY_BYTES_MAX - 16];
    map.put(vec![0; KEY_BYTES_MAX], largest).await.unwrap();
}

/// A put has the three outcomes of an append, and `saved` resolves the third.
#[tokio::test(start_paused = true)]
async fn a_put_of_unknown_outcome_can_be_resumed() {
    let cluster = Cluster::new(1, 2, 1);
    let options = Options::default()
        .with_deadline(Duration::from_millis(300))
        .with_call(Duration::from_millis(100));
    let map = map_of(&cluster.client_with(Role::Trusted, options), "m");
    // The write reaches the head, and then the whole chain stops answering.
    let mut writes = 0;
    cluster.rule(move |to, request| {
        writes += u32::from(request.verb() == "write");
        (to.starts_with('u') && writes > 1).then_some(Fault::LoseRequest)
    });
    let unknown = map.cas("k", ExpectedValue::Absent, "v").await;
    let Err(DecideError::Update(UpdateError::Unknown { saved, .. })) = unknown else {
        panic!("{unknown:?}");
    };
    cluster.heal();

    let (other, again) = writer(&cluster);
    let outcomes = other.resume(&saved).await.unwrap();

    assert_eq!(
        outcomes,
        [(0, milonga_client::RecordOutcome::Appended(Position(0)))]
    );
    assert_eq!(
        again.outcome_at(Position(0)).await.unwrap(),
        Some(MapOutcome::Put)
    );
    assert_eq!(again.get(b"k").await.unwrap(), found("v", 0));
}

/// O2: all replicas and all replays have the same state at the same position.
#[tokio::test(start_paused = true)]
async fn every_replica_and_every_replay_have_the_same_state() {
    let cluster = Cluster::new(2, 2, 3);
    let maps: Vec<Map> = (0..3).map(|_| writer(&cluster).1).collect();
    let work = |(number, map): (usize, Map)| {
        let cluster = cluster.clone();
        async move {
            for round in 0..30_usize {
                let key = format!("k{}", (round * 7 + number) % 4);
                match (round + number) % 5 {
                    0 => drop(map.delete(key).await.unwrap()),
                    1 => drop(map.cas(key, ExpectedValue::Absent, "new").await.unwrap()),
                    2 => drop(map.get(key.as_bytes()).await.unwrap()),
                    3 if round % 10 == 3 => {
                        cluster.burn(2, &[map.stream()]);
                    }
                    _ => drop(map.put(key, round.to_string()).await.unwrap()),
                }
            }
        }
    };
    let changing = async {
        for _ in 0..3 {
            tokio::task::yield_now().await;
            cluster.next_term().await;
        }
    };
    let working = join_all(maps.iter().cloned().enumerate().map(work));
    futures_util::future::join(working, changing).await;

    let end = maps[0].log().end().await.unwrap().counter;
    let replayed = maps[1].at(Position(end.0 - 1)).await.unwrap();
    let mut updates = vec![];
    let stream = maps[0].stream();
    let span = Span::new(Position::FIRST, end);
    for entry in maps[2].log().read_stream(stream, span, None).await.unwrap() {
        let record = crate::codec::ObjectRecord::parse(entry.payload().unwrap());
        let Ok(crate::codec::ObjectRecord::Update(update)) = record else {
            panic!("{record:?}");
        };
        let update = crate::codec::decode(update).unwrap();
        updates.push((entry.position, update));
    }
    let mut applied = MapState::default();
    for (position, update) in updates {
        applied.apply(position, update);
    }
    assert_eq!(replayed, applied);
    for map in &maps {
        map.sync().await.unwrap();
        assert_eq!(map.read_stale(Clone::clone), applied);
    }
    assert!(!applied.is_empty());
}

/// R9. Found by review: a change feed began at the next snapshot, and skipped the changes before
/// it.
#[tokio::test(start_paused = true)]
async fn the_earliest_start_of_a_watch_is_unknown_while_a_manifest_is_unreadable() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, map) = writer(&cluster);
    map.put("k", "a").await.unwrap();
    let older = map.snapshot().await.unwrap().manifest;
    map.put("k", "b").await.unwrap();
    map.snapshot().await.unwrap();
    cluster.damage("u-00", older.0);

    let earliest = map.watch(Keys::all(), Position::FIRST).earliest().await;

    let is_named = matches!(earliest, Err(PlayError::Lost(at)) if at == older);
    assert!(is_named, "{earliest:?}");
}
