//! Subscriptions and followers of streams, on a cluster in memory.

use std::time::Duration;

use milonga_wire::{
    Backpointers, RecentPositions, Refusal, Request, Role, StreamMoves, StreamTrim, UnitRequest,
};

use super::*;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Gate, once};

const A: StreamId = StreamId([1; 16]);
const B: StreamId = StreamId([2; 16]);
const SECOND: Duration = Duration::from_secs(1);

/// A reader's subscription to `A`, which has been told of its addition.
async fn subscribed(cluster: &Cluster) -> Subscription {
    let subscription = cluster.client(Role::Reader).subscribe();
    subscription.add(A);
    subscription.moved().await.unwrap();
    subscription
}

/// Waits until `position` is reported as the last one of `A`. Returns the time that took.
async fn time_until(subscription: &Subscription, position: u64) -> Duration {
    let clock = &subscription.log.host().clock;
    let began = clock.now();
    loop {
        let moved = clock
            .within(60 * SECOND, subscription.moved())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(moved.streams.len(), 1);
        if let Backpointers::Known(last) = &moved.streams[0].backpointers
            && last.first() == Some(&Position(position))
        {
            return clock.now().since(began);
        }
    }
}

async fn read_all(subscription: &Subscription) -> Vec<Position> {
    let end = subscription.end().await.unwrap();
    let starts = subscription
        .registration
        .lock()
        .streams()
        .map(|it| (it, Position::FIRST))
        .collect();
    let mut reader =
        subscription.reader(&starts, Span::new(Position::FIRST, end.counter), end.term);
    let mut positions = vec![];
    while let Some(found) = reader.next().await.unwrap() {
        positions.extend(found.iter().map(|it| it.entry.position));
    }
    positions
}

fn requested_positions(cluster: &Cluster) -> Vec<Position> {
    let mut all = BTreeSet::new();
    cluster.count(|seen| {
        if let Request::Unit(UnitRequest::Read { spans, .. }) = &seen.request {
            all.extend(spans.iter().flat_map(|span| span.positions()));
        }
        false
    });
    all.into_iter().collect()
}

/// SUB-5.
#[tokio::test(start_paused = true)]
async fn a_subscriber_sends_one_request_a_second_and_learns_of_a_move_at_once() {
    let cluster = Cluster::new(1, 1, 1);
    let subscription = subscribed(&cluster).await;
    cluster.forget();
    let issue = async {
        for stream in [B; 104].into_iter().chain([A]) {
            subscription.log.host().clock.sleep(SECOND / 10).await;
            cluster.burn(1, &[stream]);
        }
    };

    let (time, ()) = tokio::join!(time_until(&subscription, 104), issue);

    assert_eq!(time.as_millis(), 10_501);
    assert_eq!(cluster.count(|_| true), 11);
}

/// SUB-1, SUB-3.
#[tokio::test(start_paused = true)]
async fn no_move_is_hidden_by_a_lost_reply_an_expiry_or_a_new_sequencer() {
    let cluster = Cluster::new(1, 1, 1);
    let writer = cluster.client(Role::Trusted);
    let subscription = subscribed(&cluster).await;
    for position in 0..3 {
        writer.append_to("a", &[A]).await.unwrap();
        match position {
            0 => cluster.rule(once("q", "wait", Fault::LoseReply)),
            1 => writer.host().clock.sleep(60 * SECOND).await,
            _ => {
                cluster.restart_sequencer("q-0");
                cluster.next_term().await;
            }
        }
        assert!(time_until(&subscription, position).await < SECOND / 4);
    }
}

/// SUB-5.
#[tokio::test(start_paused = true)]
async fn a_seal_ends_a_wait() {
    let cluster = Cluster::new(1, 1, 1);
    let subscription = subscribed(&cluster).await;
    let change = async {
        cluster.next_term().await;
        cluster.burn(1, &[A]);
    };

    let (time, ()) = tokio::join!(time_until(&subscription, 0), change);

    assert!(time < SECOND / 2, "{time:?}");
}

/// SUB-5, H2: it may have been replaced.
#[tokio::test(start_paused = true)]
async fn a_sequencer_that_is_not_confirmed_keeps_no_subscriber_waiting() {
    let cluster = Cluster::new(1, 1, 1);
    let subscription = subscribed(&cluster).await;
    cluster.cut("q-0", cluster.layout().layout_servers[0].name.as_str());

    let moved = subscription
        .log
        .host()
        .clock
        .within(15 * SECOND, subscription.moved());

    assert!(moved.await.unwrap().is_err());
}

/// H34.
#[tokio::test(start_paused = true)]
async fn a_subscriber_whose_waits_are_refused_asks_with_pauses() {
    let cluster = Cluster::new(1, 1, 1);
    let subscription = subscribed(&cluster).await;
    cluster.rule(|_, request| {
        (request.verb() == "wait").then(|| Fault::Refuse(Refusal::busy("waits")))
    });
    let clock = &subscription.log.host().clock;

    assert!(clock.within(SECOND, subscription.moved()).await.is_err());

    assert!(cluster.seen("q", "wait") < 50);
    cluster.burn(1, &[A]);
    assert!(time_until(&subscription, 0).await < SECOND / 4);
}

#[tokio::test(start_paused = true)]
async fn a_reader_of_many_streams_requests_only_their_records_from_other_clients() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let subscription = log.subscribe_as_writer();
    subscription.set_streams((0..200).map(|it| StreamId([it; 16])));
    subscription.end().await.unwrap();
    subscription.remove(B);
    let mut theirs = vec![];
    let mut all = vec![];
    for number in 180..200 {
        theirs.push(
            other
                .append_to("a", &[A, StreamId([number; 16])])
                .await
                .unwrap(),
        );
        all.extend(theirs.last());
        all.push(log.append_to("a", &[A]).await.unwrap());
        other.append_to("a", &[B]).await.unwrap();
    }
    cluster.forget();

    assert_eq!(read_all(&subscription).await, all);

    assert_eq!(requested_positions(&cluster), theirs);
    assert!(cluster.count(|_| true) <= 5);
}

/// C4: the position of a slow write may be filled.
#[tokio::test(start_paused = true)]
async fn an_own_record_is_returned_only_where_it_was_written() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let subscription = log.subscribe_as_writer();
    subscription.add(A);
    subscription.end().await.unwrap();
    let gate = Gate::new();
    cluster.rule(once("u", "write", Fault::Hold(gate.clone())));
    let fill = async {
        gate.arrived().await;
        log.fill(Position::FIRST).await.unwrap();
        gate.open();
    };

    let (appended, ()) = tokio::join!(log.append_to("a", &[A]), fill);

    assert_eq!(read_all(&subscription).await, [appended.unwrap()]);
}

/// SUB-3: more tokens than the sequencer lists.
#[tokio::test(start_paused = true)]
async fn records_below_the_listed_positions_are_read_through_the_index() {
    let cluster = Cluster::new(1, 1, 1);
    let writer = cluster.client(Role::Trusted);
    let subscription = subscribed(&cluster).await;
    let mut all = vec![];
    for _ in 0..=milonga_wire::limits::RECENT_SPANS_MAX {
        all.push(writer.append_to("a", &[A]).await.unwrap());
        cluster.burn(1, &[B]);
    }

    assert_eq!(read_all(&subscription).await, all);
}

/// SUB-3: the sequencer has given up the positions in between.
#[test]
fn a_list_that_begins_too_late_replaces_the_known_one() {
    let mut registration = Registration::new(SubscriptionId([1; 16]), Term(1));
    registration.add(A);
    for end in [Position(10), Position(20)] {
        let (request, _) = registration.request(AnswerTiming::Immediate);
        let moves = StreamMoves {
            stream: A,
            last: Backpointers::Unknown,
            recent: RecentPositions::none_from(end),
        };
        registration.accept(&request, end, vec![moves.clone()]);
        assert_eq!(registration.moves_of(A), Some(&moves));
    }
}

/// SUB-4.
#[test]
fn outdated_replies_change_nothing() {
    let empty = |stream| StreamMoves {
        stream,
        last: Backpointers::Known(vec![]),
        recent: RecentPositions::none_from(Position::FIRST),
    };
    let mut registration = Registration::new(SubscriptionId([1; 16]), Term(1));
    registration.add(A);
    let (first, _) = registration.request(AnswerTiming::Immediate);
    registration.add(B);
    let (second, _) = registration.request(AnswerTiming::Immediate);
    registration.accept(&first, Position(20), vec![empty(A)]);

    registration.accept(&second, Position(10), vec![empty(A), empty(B)]);
    assert!(registration.has_pending(), "B may have moved since");

    registration.accept(&second, Position(20), vec![empty(A), empty(B)]);
    registration.accept(&first, Position(30), vec![empty(A)]);
    assert_eq!(registration.end, Position(20), "it may lack moves of B");

    registration.renew(SubscriptionId([2; 16]), Term(2));
    registration.accept(&second, Position(40), vec![empty(A), empty(B)]);
    assert!(registration.has_pending(), "it is of an earlier term");
}

/// 7.4: the new term issues the listed position again, and one below it.
#[tokio::test(start_paused = true)]
async fn a_follower_of_a_stream_misses_no_position_that_is_issued_again() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let mut follower = log.follow_stream(A, Position::FIRST);
    cluster.burn(1, &[B]);
    assert_eq!(follower.next_ready().await.unwrap(), None);
    cluster.burn(1, &[A]);
    follower.wait().await.unwrap();
    cluster.restart_sequencer("q-0");
    cluster.next_term().await;

    let appended = log
        .append_batch(&["a".into(), "b".into()], &[A])
        .await
        .unwrap();

    for position in appended.positions {
        assert_eq!(follower.next().await.unwrap().position, position);
    }
}

/// 7.4: unwritten positions may be issued again.
#[tokio::test(start_paused = true)]
async fn a_follower_of_a_quiet_stream_passes_written_positions_without_reading_them() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Trusted);
    let mut follower = log.follow_stream(A, Position::FIRST);
    assert_eq!(follower.next_ready().await.unwrap(), None);
    log.append_batch(&vec!["b".into(); 1_000], &[B])
        .await
        .unwrap();
    cluster.burn(5, &[B]);

    follower.wait().await.unwrap();

    assert_eq!(follower.next_ready().await.unwrap(), None);
    assert_eq!(follower.position(), Position(1_000));
    assert_eq!(requested_positions(&cluster), []);
}

/// SUB-6.
#[tokio::test(start_paused = true)]
async fn a_follower_is_told_of_listed_records_that_were_trimmed() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    let mut follower = log.follow_stream(A, Position::FIRST);
    assert_eq!(follower.next_ready().await.unwrap(), None);
    log.append_batch(&vec!["a".into(); 9], &[A]).await.unwrap();
    log.trim(Position(8)).await.unwrap();

    let first = log.host().clock.within(60 * SECOND, follower.next()).await;
    assert_eq!(first.unwrap().unwrap().kind, EntryKind::Trimmed);
    assert_eq!(follower.next().await.unwrap().position, Position(8));
}

/// SUB-6, GC-8: the last record is in both streams, so it stays.
#[tokio::test(start_paused = true)]
async fn a_tombstone_is_a_gap_only_in_the_stream_that_was_trimmed() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    let subscription = log.subscribe();
    subscription.set_streams([A, B]);
    subscription.end().await.unwrap();
    for streams in [&[B][..], &[A], &[B], &[A], &[A, B]] {
        log.append_to("a", streams).await.unwrap();
    }
    log.trim_streams(&[StreamTrim {
        stream: A,
        to: Position(5),
    }])
    .await
    .unwrap();
    let end = subscription.end().await.unwrap();
    let starts = [A, B].map(|it| (it, Position::FIRST)).into();

    let mut reader =
        subscription.reader(&starts, Span::new(Position::FIRST, end.counter), end.term);
    let mut all = vec![];
    while let Some(found) = reader.next().await.unwrap() {
        all.extend(found.iter().map(|it| (it.entry.position.0, it.of)));
    }

    assert_eq!(all, [(0, None), (1, Some(A)), (2, None), (4, None)]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_of_the_log_skips_a_run_of_tombstones() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    log.append_batch(&vec!["a".into(); 9_000], &[A])
        .await
        .unwrap();
    let to = log.append_to("b", &[B]).await.unwrap();
    log.trim_streams(&[StreamTrim { stream: A, to }])
        .await
        .unwrap();
    let mut follower = log.follow(Position::FIRST);

    assert_eq!(
        follower.next_some().await.unwrap()[0].kind,
        EntryKind::Collected
    );
    assert_eq!(follower.skip_collected().await.unwrap(), to);
    assert_eq!(follower.next().await.unwrap().position, to);
}

/// A writer's subscription to `A`, whose next appends read ahead.
async fn reading_ahead(cluster: &Cluster) -> Arc<Subscription> {
    let subscription = Arc::new(cluster.client(Role::Trusted).subscribe_as_writer());
    subscription.add(A);
    let end = subscription.end().await.unwrap();
    subscription
        .learn_below(end.term, end.counter)
        .await
        .unwrap();
    subscription
}

/// SUB-7. Each record is read once, and no own one.
#[tokio::test(start_paused = true)]
async fn the_records_of_others_are_read_while_the_own_one_is_written() {
    for cluster in [Cluster::new(1, 3, 1), Cluster::parallel(3)] {
        let subscription = reading_ahead(&cluster).await;
        let (own, other) = (&subscription.log, &cluster.client(Role::Trusted));

        for writer in [other, own, own, other, other, own] {
            writer.append_to("a", &[A]).await.unwrap();
        }
        assert_eq!(cluster.seen("u", "read"), 2);

        assert_eq!(
            read_all(&subscription).await,
            [0, 1, 2, 3, 4, 5].map(Position)
        );
        assert_eq!(cluster.seen("u", "read"), 2);
    }
}

/// SUB-7: one unit's copy proves nothing.
#[tokio::test(start_paused = true)]
async fn a_hole_and_a_partial_write_below_the_own_record_are_left_to_the_reader() {
    for cluster in [Cluster::new(1, 3, 1), Cluster::parallel(3)] {
        let subscription = reading_ahead(&cluster).await;
        let other = cluster.client(Role::Trusted);
        let gate = Gate::new();
        cluster.burn(1, &[A]);
        cluster.rule(once("u-02", "write", Fault::Hold(gate.clone())));
        tokio::spawn(async move { other.append_to("a", &[A]).await });
        gate.arrived().await;

        subscription.log.append_to("b", &[A]).await.unwrap();

        assert_eq!(read_all(&subscription).await, [1, 2].map(Position));
        assert!(cluster.slot("u-02", 0).is_some() && cluster.slot("u-02", 1).is_some());
    }
}
