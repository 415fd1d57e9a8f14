//! The moments that a backup restores, in spite of wrong clocks, damage and many trims.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Backpointers, Position, Span, StreamId, StreamTrim};
use milonga_objects::{Map, Objects, PlayError};
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use miniature::{Cluster, Fault, Gate, Slot, once};

use super::fault_tests::{HOUR, letters, small};
use super::stored::StoredBackup;
use super::tests::{KEPT, SHORT, SavedCluster, client, restore_onto};
use super::trims::TrimHistory;
use super::*;
use crate::Observer;

impl SavedCluster {
    fn lose_chunks(&self) {
        self.store
            .objects()
            .retain(|name, _| !name.starts_with(CHUNKS));
    }
}

/// The time of the records goes back after the jump, or stands still.
#[tokio::test(start_paused = true)]
async fn a_time_that_a_wrong_clock_has_made_ambiguous_is_refused() {
    for (wrong, end) in [(1..2, 6), (1..7, 7)] {
        let saved = SavedCluster::new("kkkkkk").await;
        let clock = &saved.log.host().clock;
        let time = clock.wall_ms() + 1_000;
        clock.sleep(HOUR).await;
        saved.append("k").await;
        for position in wrong {
            let Some(Slot::Data(mut head, payload)) = saved.cluster.slot("u-00", position) else {
                panic!("no record");
            };
            head.time_ms += 1 << 35;
            saved
                .cluster
                .put("u-00", position, Some(Slot::Data(head, payload)));
        }
        take(
            &client(&saved.cluster),
            &saved.store.client(),
            small(false),
            &Observer::silent(),
        )
        .await
        .unwrap();

        let refused = saved.open(RestoreTarget::Time(time)).await.err();

        let span = Span::new(Position(1), Position(end));
        assert!(
            matches!(refused, Some(OpenBackupError::AmbiguousTime(it)) if it == span),
            "{refused:?}"
        );
    }
}

/// BACKUP-8.
#[tokio::test(start_paused = true)]
async fn the_clock_of_a_writer_alone_neither_ages_nor_dates_a_backup() {
    let saved = SavedCluster::new("sk").await;
    let first = saved.back_up(false).await;
    saved.trim(1).await;
    saved.cluster.set_clock_ahead("l-0", 24 * HOUR);
    saved.cluster.set_clock_ahead("u-00", 48 * HOUR);

    for _ in 0..12 {
        saved.log.host().clock.sleep(HOUR / 60).await;
        let options = BackupOptions {
            keep: Some(HOUR / 60),
            ..small(false)
        };
        assert_eq!(saved.take(options).await.unwrap().taken, first.taken);
    }

    assert_eq!(saved.content().await, "sk");
}

/// BACKUP-4: each round trims the old records of many streams, and a new one of one stream.
#[test]
fn joining_rounds_widens_no_gap() {
    let mut history = TrimHistory::default();
    let ends = (1..=40).map(|round| Position(round * 10));
    for end in ends.clone() {
        let old = (1..3_000_u128).map(|it| (StreamId(it.to_le_bytes()), Position(end.0 - 9)));
        let trims = old
            .chain([(SHORT, end)])
            .map(|(stream, to)| (StreamTrim { stream, to }, Backpointers::Known(vec![])));
        history.note(trims, Some(Position(end.0 - 2)));
        history.finish(end, end.0, end.0);
    }

    assert!(history.rounds.len() < 40);
    for end in ends.take(8) {
        assert!(history.gap_around(Position(end.0 - 1), None).is_some());
        assert_eq!(history.gap_around(end, None), None);
        assert_eq!(history.trims_at(end, None).point_of(SHORT), end);
    }
}

/// H39: the trimmed stream does not look new.
#[tokio::test(start_paused = true)]
async fn a_restore_begins_where_the_log_did_at_that_moment() {
    let saved = SavedCluster::new("kss").await;
    saved.back_up(false).await;
    let clock = &saved.log.host().clock;
    let before = RestoreTarget::Time(clock.wall_ms() + 1_000);
    clock.sleep(HOUR).await;
    saved.log.trim(Position(2)).await.unwrap();
    saved.back_up(false).await;

    let cluster = Cluster::third();
    let log = restore_onto(&cluster, &saved.store, 3).await.unwrap();

    assert_eq!(log.trimmed().await.unwrap(), Position(2));
    let tail = &log.end_of(&[KEPT]).await.unwrap().streams[0].backpointers;
    assert_eq!(*tail, Backpointers::Known(vec![Position(0)]));
    let undone = saved.open(before).await.unwrap();
    assert_eq!(letters(&undone).await.unwrap(), "kss");
}

/// One chunk lies below the trim point, and one around it.
#[tokio::test(start_paused = true)]
async fn damage_below_the_trim_point_stops_neither_backups_nor_later_restores() {
    let saved = SavedCluster::new("ssssssks").await;
    saved.take(small(false)).await.unwrap();
    saved.log.trim(Position(6)).await.unwrap();
    saved.lose_chunks();

    for expected in ["ksk", "kskk"] {
        saved.append("k").await;
        assert_eq!(saved.back_up(false).await.irreparable_chunks, 2);
        assert_eq!(saved.content().await, expected);
    }

    let refused = saved.restored(8).await;
    assert!(matches!(refused, Err(OpenBackupError::Incomplete { .. })));
    assert_eq!(saved.back_up(true).await.irreparable_chunks, 0);
}

/// The log has replaced the upper part of one of them meanwhile.
#[tokio::test(start_paused = true)]
async fn lost_chunks_that_are_put_back_give_their_moments_again() {
    let saved = SavedCluster::new("ssssssks").await;
    saved.take(small(false)).await.unwrap();
    let mut intact = saved.store.objects().clone();
    intact.retain(|name, _| name.starts_with(super::CHUNKS));
    saved.log.trim(Position(6)).await.unwrap();
    saved.lose_chunks();
    saved.append("k").await;
    saved.back_up(false).await;

    saved.store.objects().extend(intact);

    assert_eq!(saved.restored(8).await.unwrap(), "ssssssks 0");
}

/// BACKUP-4: the chunk had the tombstone before, or its record was due to be pruned.
#[tokio::test(start_paused = true)]
async fn a_repair_that_loses_no_needed_record_gives_up_no_moment() {
    for is_expired in [false, true] {
        let saved = SavedCluster::new("sk").await;
        if is_expired {
            saved.back_up(false).await;
        }
        saved.trim(1).await;
        let store = saved.store.client();
        let mut writer = BackupWriter::open(&saved.log, &store, small(is_expired))
            .await
            .unwrap();
        writer
            .run_round(std::time::Duration::ZERO, &Observer::silent())
            .await
            .unwrap();
        saved.append("kk").await;
        saved.lose_chunks();

        saved.back_up(false).await;

        assert_eq!(saved.restored(3).await.unwrap(), "xkk 1");
    }
}

#[tokio::test(start_paused = true)]
async fn a_chunk_that_was_missing_for_a_moment_is_not_replaced() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up(false).await;
    saved.trim(1).await;
    let intact = saved.store.objects().clone();
    saved.lose_chunks();
    let options = BackupOptions {
        verify: true,
        ..small(false)
    };
    let mut writer = BackupWriter::open(&saved.log, &saved.store.client(), options)
        .await
        .unwrap();
    *saved.store.objects() = intact;

    writer.run_round(HOUR, &Observer::silent()).await.unwrap();

    assert_eq!(saved.content().await, "sk");
}

#[tokio::test(start_paused = true)]
async fn a_backup_of_an_idle_log_finishes_although_a_term_begins_below_its_end() {
    let saved = SavedCluster::new("sk").await;
    let cluster = &saved.cluster;
    cluster.burn(3, &[]);
    let gate = Gate::new();
    cluster.rule(once("u-00", "read", Fault::Hold(gate.clone())));

    let backup = saved
        .log
        .host()
        .clock
        .within(HOUR / 12, saved.back_up(false));
    let (summary, ()) = tokio::join!(backup, async {
        gate.arrived().await;
        cluster.restart_sequencer(cluster.layout().sequencer.name.as_str());
        client(cluster).end().await.unwrap();
        gate.open();
    });

    assert_eq!(summary.unwrap().end, 2);
}

#[tokio::test(start_paused = true)]
async fn the_check_of_a_restore_shows_progress_and_waits_through_a_short_outage() {
    let saved = SavedCluster::new("sk").await;
    saved.back_up(false).await;
    for (failures, expected) in [(20, 2), (1_000, 0)] {
        let (calls, done) = (AtomicU64::new(0), AtomicU64::new(0));
        let store = saved.store.faulty_client(move || {
            let is_hit = (5..5 + failures).contains(&calls.fetch_add(1, Ordering::Relaxed));
            Box::pin(async move { is_hit.then_some(StoreFault::LostRequest) })
        });
        let store =
            store.with_retries(StoreRetries::on(saved.log.host(), Duration::from_secs(300)));
        let progress = |count, _| done.store(count, Ordering::Relaxed);

        let opened = StoredBackup::open(&store, RestoreTarget::End, &progress).await;

        assert_eq!(
            (opened.is_ok(), done.into_inner()),
            (expected > 0, expected)
        );
    }
}

/// WIDE-3: the restored log ends after each record of the transaction in turn.
#[tokio::test(start_paused = true)]
async fn a_restore_within_a_wide_transaction_has_all_of_it_or_nothing() {
    let open_maps = async |objects: &Objects| {
        let mut maps = vec![];
        for number in 0..STREAMS_PER_ENTRY_MAX + 2 {
            maps.push(Map::open(objects, &format!("m{number}")).await.unwrap());
        }
        maps
    };
    let saved = SavedCluster::new("").await;
    let objects = Objects::new(&saved.log);
    let maps = open_maps(&objects).await;
    let start = saved.back_up(false).await.end;
    let written = objects.transact(|txn| {
        for map in &maps {
            txn.put(map, "k", "v");
        }
        Ok::<_, PlayError>(())
    });
    written.await.unwrap();
    let end = saved.back_up(false).await.end;

    let mut counts = vec![];
    for to in start + 1..end {
        let cluster = Cluster::third();
        let log = restore_onto(&cluster, &saved.store, to).await.unwrap();
        let mut count = 0;
        for map in open_maps(&Objects::new(&log)).await {
            count += usize::from(map.get(b"k").await.unwrap().is_some());
        }
        counts.push(count);
    }

    counts.dedup();
    assert_eq!(counts, [0, maps.len()]);
}

/// H39: the index has only the last positions of the stream, and all lie above the restored end.
#[tokio::test(start_paused = true)]
async fn a_trimmed_stream_that_grew_later_is_not_new_at_an_earlier_moment() {
    let saved = SavedCluster::new("kss").await;
    saved.back_up(false).await;
    saved.log.trim(Position(2)).await.unwrap();
    saved.back_up(false).await;
    saved.append("kkkkk").await;
    saved.back_up(false).await;

    let cluster = Cluster::third();
    let log = restore_onto(&cluster, &saved.store, 3).await.unwrap();

    assert_eq!(log.trimmed().await.unwrap(), Position(2));
    let tail = &log.end_of(&[KEPT]).await.unwrap().streams[0].backpointers;
    assert_ne!(*tail, Backpointers::Known(vec![]));
}
