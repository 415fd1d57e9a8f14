//! Mirrors in memory: two miniature clusters, and a copier between them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use milonga_wire::{ClusterMode, Position, Refusal, Role, ServerKind, Span, StreamId};

use crate::append::outcome::AppendError;
use crate::cluster::retry::Unavailable;
use crate::control::ChangeRequest;
use crate::control::copy::mirror::{
    MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer, change_mode, promote, take_over,
};
use crate::control::request::tests::done;
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::trim::TrimError;
use crate::trim::trim_with_source;

/// A source with records, and a cluster that shall be its mirror, with a client of each.
struct Pair {
    source: Log,
    mirror: Log,
    original: Cluster,
    mirrored: Cluster,
}

impl Pair {
    /// Records in two streams, with a hole at position 3.
    async fn new() -> Self {
        let from = Cluster::parallel(2);
        let to = Cluster::another(3);
        let pair = Self {
            source: from.client(Role::Control),
            mirror: to.client(Role::Control),
            original: from.clone(),
            mirrored: to,
        };
        for number in 0..9 {
            if number == 3 {
                from.burn(1, &[stream(1)]);
                continue;
            }
            let stream = stream(number % 2);
            let record = number.to_string();
            pair.source.append_to(record, &[stream]).await.unwrap();
        }
        pair
    }

    async fn copy_all(&self) -> Result<(), MirrorError> {
        let mut copier = MirrorCopier::begin(&self.source, &self.mirror, false).await?;
        while copier.position() < self.source.end().await.unwrap().counter {
            copier.copy().await?;
        }
        Ok(())
    }

    async fn is_equal(&self) {
        let source = self.source.with_outdated_reads();
        let end = source.end().await.unwrap().counter;
        assert_eq!(self.mirror.end().await.unwrap().counter, end);
        let mut compared = MirrorComparison::new(&self.source, &self.mirror, Position::FIRST);
        while compared.position() < end {
            compared.next().await.unwrap();
        }
        for number in 0..2 {
            let theirs = read_stream(&source, number).await;
            assert_eq!(read_stream(&self.mirror, number).await, theirs);
            assert!(theirs.len() >= 3);
        }
    }
}

fn stream(number: u8) -> StreamId {
    StreamId([number; 16])
}

/// Polls `future` at most `count` times, then drops it.
async fn poll_times<F: Future>(count: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = count;
    poll_fn(|context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        future.as_mut().poll(context).map(Some)
    })
    .await
}

/// The positions of a stream, from the last ones that the sequencer knows.
async fn read_stream(log: &Log, number: u8) -> Vec<Position> {
    let end = log.end_of(&[stream(number)]).await.unwrap();
    let all = Span::new(Position::FIRST, end.counter);
    let last = Some(&end.streams[0].backpointers);
    let entries = log.read_stream(stream(number), all, last).await.unwrap();
    entries.iter().map(|entry| entry.position).collect()
}

/// MIRROR-2: positions, streams, holes.
#[tokio::test(start_paused = true)]
async fn a_mirror_has_the_records_of_its_source_and_takes_no_others() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    pair.is_equal().await;

    let refused = pair.mirror.append("x").await;
    let Err(AppendError::NotAppended {
        why: Unavailable::Refused(_, refusal),
    }) = refused
    else {
        panic!("{refused:?}")
    };
    assert_eq!(refusal, Refusal::Mirror);
    let trimmed = pair.mirror.trim(Position(1)).await;
    assert!(matches!(trimmed, Err(TrimError::Mirror)), "{trimmed:?}");
    pair.source.append_to("y", &[stream(1)]).await.unwrap();
    pair.copy_all().await.unwrap();
    pair.is_equal().await;
}

/// MIRROR-1: what a copier had written when it died is neither read nor in the way, whatever units
/// had it when the next term began.
#[tokio::test(start_paused = true)]
async fn a_copier_that_dies_half_way_is_continued_by_the_next() {
    for (server, verb) in [("u-02", "write"), ("q-0", "advance the end of a mirror")] {
        let pair = Arc::new(Pair::new().await);
        let gate = Gate::new();
        pair.mirrored
            .rule(once(server, verb, Fault::Hold(gate.clone())));
        let dying = pair.clone();
        let dying = tokio::spawn(async move { dying.copy_all().await });
        gate.arrived().await;
        dying.abort();
        pair.mirrored.next_term().await;
        gate.open();
        let end = pair.mirror.end().await.unwrap().counter;
        assert_eq!(end > Position::FIRST, server == "q-0", "{verb}: {end}");

        pair.copy_all().await.unwrap();
        pair.is_equal().await;
    }
}

/// MIRROR-1, for a write that was lost.
#[tokio::test(start_paused = true)]
async fn the_end_of_a_mirror_waits_for_all_replicas() {
    let pair = Pair::new().await;
    pair.mirrored
        .rule(once("u-02", "write", Fault::LoseRequest));
    pair.copy_all().await.unwrap();
    assert_eq!(pair.mirrored.layout().units.len(), 3);
    assert!(pair.mirrored.slot("u-02", 0).is_some());
}

/// A mirror can be promoted and its source can follow it, without a record lost.
#[tokio::test(start_paused = true)]
async fn the_source_follows_a_promoted_mirror() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    pair.source.append_to("last", &[stream(0)]).await.unwrap();

    let promoted = promote(&pair.mirror, Some(&pair.source)).await.unwrap();
    assert!(!promoted.layout.settings.is_mirror());
    pair.is_equal().await;
    assert!(pair.source.append("x").await.is_err());

    pair.mirror.append_to("new", &[stream(1)]).await.unwrap();
    let back = Pair {
        source: pair.mirror,
        mirror: pair.source,
        original: pair.mirrored,
        mirrored: pair.original,
    };
    back.copy_all().await.unwrap();
    back.is_equal().await;
}

/// MIRROR-5, after a planned promotion and after a forced one.
#[tokio::test(start_paused = true)]
async fn a_former_source_has_no_end_until_it_has_caught_up() {
    for is_planned in [true, false] {
        let pair = Pair::new().await;
        pair.copy_all().await.unwrap();
        let reader = pair.original.client(Role::Reader);
        reader.end().await.unwrap();
        promote(&pair.mirror, is_planned.then_some(&pair.source))
            .await
            .unwrap();
        let new = pair.mirror.append("new").await.unwrap();

        let mut back = MirrorCopier::begin(&pair.mirror, &pair.source, !is_planned)
            .await
            .unwrap();

        assert!(matches!(
            reader.end().await,
            Err(Unavailable::HandedOver(_))
        ));
        assert!(matches!(
            reader.read(new).await,
            Err(Unavailable::HandedOver(_))
        ));
        let old = reader.read(Position::FIRST).await.unwrap();
        assert_eq!(old.payload().unwrap(), "0");

        back.catch_up().await.unwrap();
        assert_eq!(reader.end().await.unwrap().counter, new.next());
    }
}

/// MIRROR-4. Regression: both took appends, and each was told that nothing was missing.
#[tokio::test(start_paused = true)]
async fn a_source_hands_over_to_one_mirror_once() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    let cluster = Cluster::third();
    let third = cluster.client(Role::Control);
    MirrorCopier::begin(&pair.source, &third, false)
        .await
        .unwrap();
    let is_refused = async |mirror, source| {
        let promoted = promote(mirror, Some(source)).await;
        matches!(promoted, Err(MirrorError::SourceIsMirror))
    };
    assert!(is_refused(&third, &pair.mirror).await, "a mirror's mirror");

    promote(&pair.mirror, Some(&pair.source)).await.unwrap();
    assert!(is_refused(&third, &pair.source).await);

    promote(&third, Some(&pair.mirror)).await.unwrap();
    assert!(is_refused(&pair.mirror, &pair.source).await, "it was named");
    assert!(pair.mirror.append("x").await.is_err());
}

/// MIRROR-4, with later terms in both clusters.
#[tokio::test(start_paused = true)]
async fn a_promotion_is_repeated_after_the_source_has_handed_over() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    take_over(&pair.source, &pair.mirror).await.unwrap();
    pair.original.next_term().await;
    pair.mirrored.next_term().await;

    promote(&pair.mirror, Some(&pair.source)).await.unwrap();

    pair.mirror.append("x").await.unwrap();
}

/// Stalls a promotion at each of its steps while `meanwhile` runs. Afterwards, at most one cluster
/// may take appends.
async fn stall_promotion(meanwhile: impl AsyncFn(&Log, &Log)) {
    for polls in 1.. {
        let pair = Pair::new().await;
        let first = &pair.source;
        let second = &pair.mirror;
        pair.copy_all().await.unwrap();
        let clients = [&pair.original, &pair.mirrored].map(|it| it.client(Role::Control));
        let mut stalled = promote(&clients[1], Some(&clients[0]));
        if poll_times(polls, &mut stalled).await.is_some() {
            return;
        }
        meanwhile(first, second).await;

        let outcome = stalled.await.map(drop);

        let appended = [first.append("x").await, second.append("y").await];
        assert!(appended.iter().any(Result::is_err), "{polls}: {outcome:?}");
    }
}

/// MIRROR-4. Regression: the handover of the first call was used twice.
#[tokio::test(start_paused = true)]
async fn a_promotion_stalls_until_after_a_switch_back() {
    stall_promotion(async |first, second| {
        promote(second, Some(first)).await.unwrap();
        promote(first, Some(second)).await.unwrap();
    })
    .await;
}

/// MIRROR-4. Regression: it reported that nothing was missing, and both took appends.
#[tokio::test(start_paused = true)]
async fn a_promotion_stalls_until_its_source_is_promoted_by_force() {
    stall_promotion(async |first, second| {
        if second
            .newest_layout()
            .await
            .unwrap()
            .layout
            .settings
            .is_mirror()
        {
            promote(first, None).await.unwrap();
        }
    })
    .await;
}

/// Regression: the advice was to begin with new servers, since the clusters seemed to have
/// diverged.
#[tokio::test(start_paused = true)]
async fn an_interrupted_promotion_is_not_reversed() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    pair.source.append("not copied").await.unwrap();
    change_mode(
        &pair.source,
        ClusterMode::Primary,
        ClusterMode::Mirror,
        "a test",
    )
    .await
    .unwrap();

    let reversed = promote(&pair.source, Some(&pair.mirror)).await;

    assert!(matches!(reversed, Err(MirrorError::SourceIsMirror)));
}

/// An append that lands just before the source takes no more is copied, too.
#[tokio::test(start_paused = true)]
async fn a_planned_promotion_misses_no_record() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    let gate = Gate::new();
    pair.original
        .rule(once("l-0", "prepare a layout", Fault::Hold(gate.clone())));
    let source = pair.source.clone();
    let mirror = pair.mirror.clone();
    let promoting = tokio::spawn(async move { promote(&mirror, Some(&source)).await });
    gate.arrived().await;
    let last = pair.source.append("last").await.unwrap();
    gate.open();
    promoting.await.unwrap().unwrap();
    let read = pair.mirror.read(last).await.unwrap();
    assert_eq!(read.payload().unwrap(), "last");
}

/// Nothing was lost when the mirror was promoted without its source.
#[tokio::test(start_paused = true)]
async fn a_source_that_comes_back_follows_on_demand() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    promote(&pair.mirror, None).await.unwrap();
    pair.mirror.append_to("new", &[stream(1)]).await.unwrap();

    let begin = async |demote| MirrorCopier::begin(&pair.mirror, &pair.source, demote).await;
    assert!(matches!(begin(false).await, Err(MirrorError::TakesAppends)));
    begin(true).await.unwrap().catch_up().await.unwrap();
    assert!(pair.source.append("x").await.is_err());
    let back = Pair {
        source: pair.mirror,
        mirror: pair.source,
        original: pair.mirrored,
        mirrored: pair.original,
    };
    back.is_equal().await;
}

/// Records that were never copied are not overwritten, and the error says where they begin.
#[tokio::test(start_paused = true)]
async fn clusters_that_both_took_appends_do_not_follow_each_other() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    promote(&pair.mirror, None).await.unwrap();
    for record in ["a", "b", "c"] {
        pair.source.append_to(record, &[stream(0)]).await.unwrap();
        pair.mirror.append_to(record, &[stream(0)]).await.unwrap();
    }
    pair.mirror.append("d").await.unwrap();

    // With either log the longer one.
    for _ in 0..2 {
        match MirrorCopier::begin(&pair.mirror, &pair.source, true).await {
            Err(MirrorError::Diverged(span)) => assert_eq!(span.start, Position(9)),
            other => panic!("{:?}", other.err()),
        }
        for _ in 0..2 {
            pair.source.append("still takes appends").await.unwrap();
        }
    }
}

/// A record that lands while a new cluster becomes a mirror: that goes on as it was.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_got_a_record_in_the_meantime_takes_appends_again() {
    let pair = Pair::new().await;
    let gate = Gate::new();
    pair.mirrored
        .rule(once("l-0", "prepare a layout", Fault::Hold(gate.clone())));
    let source = pair.source.clone();
    let mirror = pair.mirror.clone();
    let beginning = tokio::spawn(async move {
        let copier = MirrorCopier::begin(&source, &mirror, false).await;
        copier.err()
    });
    gate.arrived().await;
    let writer = pair.mirrored.client(Role::Trusted);
    writer.append("its own").await.unwrap();
    gate.open();
    let refused = beginning.await.unwrap();
    assert!(
        matches!(refused, Some(MirrorError::Diverged(_))),
        "{refused:?}"
    );
    writer.append("more").await.unwrap();
}

/// A copier that was cut off when its mirror was promoted without it, and comes back.
#[tokio::test(start_paused = true)]
async fn a_promoted_mirror_keeps_its_records_whatever_the_source_trims() {
    let pair = Pair::new().await;
    let client = pair.mirrored.client(Role::Control);
    let mut copier = MirrorCopier::begin(&pair.source, &client, false)
        .await
        .unwrap();
    copier.catch_up().await.unwrap();
    promote(&pair.mirror, None).await.unwrap();
    let own = pair.mirror.append("its own").await.unwrap();
    for _ in 0..5 {
        pair.source.append("x").await.unwrap();
    }
    pair.source.trim(Position(12)).await.unwrap();

    let ended = copier.copy().await;
    assert!(matches!(ended, Err(MirrorError::Promoted)), "{ended:?}");
    let trimmed = trim_with_source(&client, own.next(), true).await;
    assert!(matches!(trimmed, Err(TrimError::Mirror)), "{trimmed:?}");
    let read = pair.mirror.read(own).await.unwrap();
    assert_eq!(read.payload().unwrap(), "its own");
}

/// The mirror may be down for longer than the source keeps its records.
#[tokio::test(start_paused = true)]
async fn a_copier_begins_again_though_the_source_trimmed_all_that_it_may() {
    let pair = Pair::new().await;
    let mut copier = MirrorCopier::begin(&pair.source, &pair.mirror, false)
        .await
        .unwrap();
    copier.catch_up().await.unwrap();
    pair.source.trim(copier.needs_from()).await.unwrap();
    pair.source.append_to("more", &[stream(1)]).await.unwrap();
    pair.copy_all().await.unwrap();
    let end = pair.source.end().await.unwrap().counter;
    assert_eq!(pair.mirror.end().await.unwrap().counter, end);
}

/// MIRROR-3. Regression: a lagging mirror was trimmed before it had the snapshots, and had lost all
/// objects when it was promoted.
#[tokio::test(start_paused = true)]
async fn a_mirror_is_trimmed_once_it_has_what_its_source_had_then() {
    let pair = Pair::new().await;
    let mut trimmer = MirrorTrimmer::default();
    let mut trim = async || {
        trimmer.trim(&pair.source, &pair.mirror).await.unwrap();
        pair.mirror.trimmed().await.unwrap().0
    };
    pair.copy_all().await.unwrap();
    pair.source.append("a snapshot").await.unwrap();
    pair.source.trim(Position(5)).await.unwrap();
    assert_eq!(trim().await, 0);

    pair.copy_all().await.unwrap();
    pair.source.append("the next one").await.unwrap();
    pair.source.trim(Position(7)).await.unwrap();
    assert_eq!(trim().await, 5, "though it lags again");
    assert_eq!(trim().await, 5);

    pair.copy_all().await.unwrap();
    assert_eq!(trim().await, 7);
}

/// The source goes on until most is copied.
#[tokio::test(start_paused = true)]
async fn a_promotion_that_cannot_copy_ends_no_appends() {
    let pair = Pair::new().await;
    pair.copy_all().await.unwrap();
    pair.source.append("more").await.unwrap();
    pair.mirrored
        .rule(|_, request| (request.verb() == "write").then_some(Fault::Down));
    let failed = promote(&pair.mirror, Some(&pair.source)).await;
    assert!(matches!(failed, Err(MirrorError::Mirror(_))), "{failed:?}");
    pair.source.append("still takes appends").await.unwrap();
}

/// Records that cannot be compared are not trimmed away.
#[tokio::test(start_paused = true)]
async fn a_cluster_with_records_of_its_own_does_not_become_a_mirror() {
    let pair = Pair::new().await;
    pair.mirror.append("its own").await.unwrap();
    let begin = async |demote| {
        MirrorCopier::begin(&pair.source, &pair.mirror, demote)
            .await
            .err()
    };
    assert!(matches!(
        begin(false).await,
        Some(MirrorError::TakesAppends)
    ));
    assert!(matches!(begin(true).await, Some(MirrorError::Diverged(span)) if span.start.0 == 0));
    pair.source.trim(Position(5)).await.unwrap();
    assert!(matches!(begin(true).await, Some(MirrorError::Incomparable)));
    pair.mirror.append("more").await.unwrap();
    let promoted = promote(&pair.mirror, Some(&pair.source)).await;
    assert!(matches!(promoted, Err(MirrorError::Promoted)));
    pair.source.append("not stopped").await.unwrap();
    let itself = MirrorCopier::begin(&pair.source, &pair.source, true).await;
    assert!(matches!(itself, Err(MirrorError::SameCluster)));
}

/// The mirror begins where the source was trimmed, and so does one that was overtaken by a trim.
/// Both know the streams from before.
#[tokio::test(start_paused = true)]
async fn a_mirror_continues_at_the_trim_point_of_its_source() {
    for copied in [0, 2] {
        let pair = Pair::new().await;
        let mut copier = MirrorCopier::begin(&pair.source, &pair.mirror, false)
            .await
            .unwrap();
        while copier.position() < Position(copied) {
            copier.copy().await.unwrap();
        }
        for stream in [stream(0), stream(2)] {
            pair.source.append_to("more", &[stream]).await.unwrap();
        }
        let end = pair.source.end().await.unwrap().counter;
        pair.source.trim(Position(10)).await.unwrap();
        while copier.position() < end {
            copier.copy().await.unwrap();
        }
        assert_eq!(pair.mirror.trimmed().await.unwrap(), Position(10));
        assert_eq!(pair.mirror.end().await.unwrap().counter, end);
        for number in 0..3 {
            let theirs = read_stream(&pair.source, number).await;
            assert_eq!(read_stream(&pair.mirror, number).await, theirs, "{number}");
        }
    }
}

/// Found by simulation: a copier was cut off after one unit had taken over the trim point. The next
/// one left the others without it, and the sequencer without the streams (H39).
#[tokio::test(start_paused = true)]
async fn a_copier_finishes_what_another_one_began_at_the_trim_point() {
    let mut cut_off = 0;
    for count in 1.. {
        let pair = Pair::new().await;
        pair.source.trim(Position(6)).await.unwrap();
        let first = async {
            MirrorCopier::begin(&pair.source, &pair.mirror, false)
                .await
                .unwrap()
                .copy()
                .await
                .unwrap()
        };
        if poll_times(count, first).await.is_some() {
            break;
        }
        pair.copy_all().await.unwrap();
        cut_off += 1;
        let units = pair.mirror.newest_layout().await.unwrap();
        for unit in &units.layout.units {
            let described = pair.mirror.calls.describe_listed(unit, ServerKind::LogUnit);
            assert_eq!(described.await.unwrap().trimmed, Position(6), "{count}");
        }
        for number in 0..2 {
            let theirs = read_stream(&pair.source, number).await;
            assert_eq!(read_stream(&pair.mirror, number).await, theirs, "{count}");
        }
    }
    assert!(cut_off > 20, "{cut_off}");
}

/// Found by review: the advice was to give up the mirror, which may have held the only copy.
#[tokio::test(start_paused = true)]
async fn a_last_record_that_is_unreadable_is_waited_for() {
    for side in ["source", "mirror"] {
        let pair = Pair::new().await;
        pair.copy_all().await.unwrap();
        let cluster = if side == "source" {
            &pair.original
        } else {
            &pair.mirrored
        };
        for unit in cluster.layout().units {
            cluster.damage(unit.name.as_str(), 8);
        }

        let error = pair.copy_all().await.unwrap_err();

        let expected = format!("no log unit of the {side} can read position 8");
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

/// Regression: the promotion saw no mirror and succeeded, and the next change made one.
#[tokio::test(start_paused = true)]
async fn a_promotion_outlasts_the_unfinished_first_change_of_a_copier() {
    let pair = Pair::new().await;
    pair.mirrored
        .rule(|_, request| (request.verb() == "propose a layout").then_some(Fault::LoseReply));
    let copier = pair.mirrored.client(Role::Control);
    assert!(
        MirrorCopier::begin(&pair.source, &copier, false)
            .await
            .is_err()
    );
    copier.host().tasks.abort_all();
    pair.mirrored.heal();

    promote(&pair.mirror, None).await.unwrap();

    pair.mirror.append("after").await.unwrap();
}

/// MIRROR-7, also if the copier dies at any of its steps.
#[tokio::test(start_paused = true)]
async fn a_mirror_names_the_losses_of_its_source_before_it_has_their_junk() {
    let lost = Span::one(Position(5));
    for polls in (0..).step_by(3) {
        let pair = Pair::new().await;
        let admin = pair.original.client(Role::Admin);
        done(&admin, ChangeRequest::DeclareLost(lost)).await;

        let has_ended = poll_times(polls, pair.copy_all()).await.is_some();

        if pair.mirror.end().await.unwrap().counter > lost.start {
            assert_eq!(pair.mirrored.layout().losses(), [lost]);
        }
        pair.copy_all().await.unwrap();
        assert_eq!(pair.mirrored.layout().losses(), [lost]);
        pair.is_equal().await;
        if has_ended {
            break;
        }
    }
}
