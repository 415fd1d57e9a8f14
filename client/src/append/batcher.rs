//! Batches small concurrent appends of one process.
//!
//! ```text
//! append ─┐                          ┌─▶ its positions
//! append ─┼─▶ queue ──▶ one batch ───┼─▶ its positions
//! append ─┘   (a worker takes all)   └─▶ its positions
//! ```
//! An append waits for its round (`rounds.rs`). It also waits while the maximum number of batches,
//! or more records than the queue holds, are in flight, and for tasks that are ready to run, since
//! they may append as well. A single append thus costs as much as without batching, and concurrent
//! ones share the calls. Each keeps its own records, deadline and outcome.
//!
//! - G1 A batch holds whole appends of one class to the same streams, in the order of their
//!   arrival.
//! - G2 The outcome of an append depends on its own records alone.

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::StreamId;
use tokio::sync::oneshot;

use crate::append::batch::write_batch;
use crate::append::outcome::{AppendError, BatchOutcome, RecordOrder, SharedBatch, SharedOutcome};
use crate::append::queue::{BatchKey, PendingAppend};
use crate::append::saved::SavedAppend;
use crate::cluster::retry::Unavailable;
use crate::log::Log;

/// Appends `records` in one batch with other appends of this process to `streams`.
pub(crate) async fn append_batched(
    log: &Log,
    records: &[Bytes],
    streams: &[StreamId],
) -> SharedOutcome {
    let key = (streams.into(), log.options.deadline, log.calls.space);
    log.expect_append();
    let (reply, outcome) = oneshot::channel();
    let append = PendingAppend {
        records: records.into(),
        bytes: bytes_of(records),
        queued_at: log.shared.host.clock.now(),
        reply,
    };
    if log.shared.append_queue.add(&key, append) {
        start_worker(log, key);
    }

    outcome.await.unwrap_or_else(|_| {
        Err(AppendError::Unknown {
            saved: Box::new(SavedAppend {
                session: log.session(),
                request: 0,
                first: 0,
                placed: vec![],
                before: 0,
            }),
            positions: vec![None; records.len()],
            why: Unavailable::Protocol(
                "this client was shut down; read the log to find out".to_owned(),
            ),
        })
    })
}

fn start_worker(log: &Log, key: BatchKey) {
    log.background(|log| -> BoxFuture<'static, ()> { Box::pin(run_batches(log, key)) });
}

/// Writes one batch after the other until none is due.
async fn run_batches(log: Log, key: BatchKey) {
    let (streams, deadline, _) = &key;
    let queue = &log.shared.append_queue;
    let mut taken = 0;
    loop {
        queue.yield_to_appenders(&key).await;
        if queue.has_small_batch(&key) {
            log.next_round().await;
        }
        let Some((mut appends, more)) = queue.take(&key, taken) else {
            return;
        };
        taken = appends.iter().map(|append| append.records.len()).sum();
        if more {
            start_worker(&log, key.clone());
        }

        let now = log.shared.host.clock.now();
        // Nothing is sent for appends that were cancelled or whose deadline has passed.
        appends.retain(|append| !append.reply.is_closed());
        let (late, appends): (Vec<_>, Vec<_>) = appends
            .into_iter()
            .partition(|append| now.since(append.queued_at) >= *deadline);
        for append in late {
            let why = Unavailable::Deadline(
                now.since(append.queued_at),
                "earlier appends of this client are still in progress".to_owned(),
            );
            let _ = append.reply.send(Err(AppendError::NotAppended { why }));
        }

        let Some(first) = appends.first() else {
            continue;
        };
        // The first append waits at most half a deadline longer, for the sake of those that joined
        // last.
        let left = deadline.saturating_sub(now.since(first.queued_at));
        let records: Vec<Bytes> = appends
            .iter()
            .flat_map(|append| append.records.iter().cloned())
            .collect();

        let outcome = write_batch(
            &log,
            &records,
            streams,
            left.max(*deadline / 2),
            RecordOrder::None,
        )
        .await;
        send_outcomes(&outcome, appends, records);
    }
}

/// Sends each append its own part of the outcome (G2). The first of several also gets the whole
/// batch.
fn send_outcomes(outcome: &BatchOutcome, appends: Vec<PendingAppend>, records: Vec<Bytes>) {
    let whole = (appends.len() > 1)
        .then(|| outcome.part(0, records.len()))
        .and_then(Result::ok);
    let mut shared = whole.map(|appended| Box::new(SharedBatch { appended, records }));
    let mut from = 0;
    for append in appends {
        let to = from + append.records.len();
        let own = outcome.part(from, to);
        let _ = append.reply.send(own.map(|own| (own, shared.take())));
        from = to;
    }
}

fn bytes_of(records: &[Bytes]) -> usize {
    records.iter().map(Bytes::len).sum()
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use milonga_wire::{Position, Role, Session, Stamp, Term};

    use std::time::Duration;

    use super::*;
    use crate::EntryKind;
    use crate::append::queue::RECORDS_MAX;
    use crate::append::queue::{WORKERS, WORKERS_MAX};
    use crate::append::saved::RecordRange;
    use crate::cluster::options::Options;
    use crate::testing::{Cluster, Fault, Gate, once};

    /// Turns an endless wait into a failure.
    const DEADLINE: Duration = Duration::from_secs(1);

    fn name(number: usize) -> Bytes {
        format!("r{number}").into()
    }

    /// G2: appends that share a batch find their own records at their own positions.
    #[tokio::test(start_paused = true)]
    async fn appends_made_at_once_share_a_token_and_each_gets_its_own_position() {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Trusted);
        let appended = join_all((0..50).map(|number| log.append(name(number)))).await;

        assert_eq!(cluster.seen("q", "take tokens"), 1);
        assert_eq!(cluster.seen("u-00", "write"), 1);
        for (number, position) in appended.into_iter().enumerate() {
            let entry = log.read(position.unwrap()).await.unwrap();
            assert_eq!(entry.payload(), Some(&name(number)));
        }
    }

    /// A runtime may run a new task before older ones. A batch that started so would carry one
    /// record, where hundreds could share it.
    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_tasks_that_are_about_to_append() {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Trusted);
        let appended = join_all((0..50).map(|number| {
            let log = log.clone();
            async move {
                if number > 0 {
                    tokio::task::yield_now().await;
                }
                log.append(name(number)).await
            }
        }));
        assert!(appended.await.iter().all(Result::is_ok));
        assert_eq!(cluster.seen("q", "take tokens"), 1);
    }

    /// G1: a record must not appear in a stream that its writer did not name.
    #[tokio::test(start_paused = true)]
    async fn appends_to_different_streams_share_nothing() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        let streams: Vec<[StreamId; 1]> = ["a", "b"].map(|name| [StreamId::of_name(name)]).into();
        let both = join_all((0..20).map(|n| log.append_to(name(n), &streams[n % 2]))).await;

        assert_eq!(cluster.seen("q", "take tokens"), 2);
        for (number, position) in both.into_iter().enumerate() {
            let entry = log.read(position.unwrap()).await.unwrap();
            let EntryKind::Data { streams: named, .. } = entry.kind else {
                panic!("{entry:?}");
            };
            let named: Vec<StreamId> = named.iter().map(|link| link.stream).collect();
            assert_eq!(named, streams[number % 2]);
        }
    }

    /// Appends that arrive while the maximum number of batches is in flight share the next one.
    #[tokio::test(start_paused = true)]
    async fn appends_that_arrive_at_the_limit_of_batches_in_flight_share_the_next() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        let gate = Gate::new();
        let mut first = vec![];
        for number in 0..WORKERS {
            cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
            let log = log.clone();
            first.push(tokio::spawn(async move { log.append(name(number)).await }));
            gate.arrived().await;
        }
        let later = {
            let log = log.clone();
            let all = (0..30).map(move |n| {
                let log = log.clone();
                async move { log.append(name(n)).await }
            });
            tokio::spawn(join_all(all))
        };
        tokio::task::yield_now().await;
        assert_eq!(cluster.seen("q", "take tokens"), WORKERS);
        gate.open();

        for append in first {
            append.await.unwrap().unwrap();
        }
        assert!(later.await.unwrap().iter().all(Result::is_ok));
        assert_eq!(cluster.seen("q", "take tokens"), WORKERS + 1);
    }

    /// Appends that trickle in behind a large batch would each cost a sync.
    #[tokio::test(start_paused = true)]
    async fn a_second_batch_waits_until_it_is_as_large_as_the_first() {
        for (later, batches_in_flight) in [(3, 1), (4, 2)] {
            let cluster = Cluster::new(1, 1, 1);
            let log = cluster.client(Role::Trusted);
            let append = |number| {
                let log = log.clone();
                tokio::spawn(async move { log.append(name(number)).await })
            };
            let gate = Gate::new();
            cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
            let mut appends: Vec<_> = (0..4).map(append).collect();
            gate.arrived().await;

            for number in 0..later {
                appends.push(append(number));
                log.host().clock.sleep(Duration::from_millis(50)).await;
            }

            assert_eq!(cluster.seen("q", "take tokens"), batches_in_flight);
            gate.open();
            for append in appends {
                append.await.unwrap().unwrap();
            }
            assert_eq!(cluster.seen("q", "take tokens"), 2);
        }
    }

    /// A single batch in flight would leave the other stages of the chain idle.
    #[tokio::test(start_paused = true)]
    async fn more_batches_are_in_flight_if_the_queue_fills_them() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        let gate = Gate::new();
        let held = gate.clone();
        cluster.rule(move |server, request| {
            (server.starts_with('q') && request.verb() == "take tokens")
                .then(|| Fault::Hold(held.clone()))
        });
        let all = (0..RECORDS_MAX * (WORKERS_MAX + 1)).map(|number| {
            let log = log.clone();
            async move { log.append(name(number)).await }
        });
        let all = tokio::spawn(join_all(all));
        for _ in 0..WORKERS_MAX {
            let arrived = log.host().clock.within(DEADLINE, gate.arrived()).await;
            arrived.expect("another batch is in flight");
        }
        tokio::task::yield_now().await;
        assert_eq!(cluster.seen("q", "take tokens"), WORKERS_MAX);
        gate.open();
        assert!(all.await.unwrap().iter().all(Result::is_ok));
        assert_eq!(cluster.seen("q", "take tokens"), WORKERS_MAX + 1);
    }

    /// Nothing was sent for such an append, so it is definitely not in the log.
    #[tokio::test(start_paused = true)]
    async fn an_append_whose_turn_comes_too_late_is_not_appended() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted).with_options(Options {
            deadline: Duration::from_millis(400),
            call: Duration::from_secs(60),
            ..Options::default()
        });
        let gate = Gate::new();
        for number in 0..WORKERS {
            cluster.rule(once("q", "take tokens", Fault::Hold(gate.clone())));
            let log = log.clone();
            tokio::spawn(async move { log.append(name(number)).await });
            gate.arrived().await;
        }
        let late = log.clone();
        let late = tokio::spawn(async move { late.append("late").await });
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(1)).await;
        gate.open();

        let result = late.await.unwrap();
        assert!(
            matches!(result, Err(AppendError::NotAppended { .. })),
            "{result:?}"
        );
    }

    /// G2: an unknown outcome does not spread to other appends of the batch.
    #[test]
    fn each_part_of_a_batch_has_the_outcome_of_its_own_records() {
        let at = |first, record, count| RecordRange {
            term: Term(1),
            first: Position(first),
            record,
            count,
            is_unlocated: false,
        };
        let positions = [Some(10), None, None, None, Some(14), None];
        let outcome = BatchOutcome {
            stamp: Stamp {
                session: Session([1; 16]),
                request: 7,
                record: 0,
            },
            positions: positions.map(|p| p.map(Position)).to_vec(),
            before: None,
            time_ms: None,
            unknown: vec![at(12, 2, 2)],
            why: None,
        };
        let stamp = |record| Stamp {
            session: Session([1; 16]),
            request: 7,
            record,
        };
        let first = outcome.part(0, 1).unwrap();
        assert_eq!(
            (first.positions, first.stamp),
            (vec![Position(10)], stamp(0))
        );
        assert!(matches!(
            outcome.part(1, 2),
            Err(AppendError::NotAppended { .. })
        ));
        let Err(AppendError::Unknown {
            saved, positions, ..
        }) = outcome.part(3, 5)
        else {
            panic!("not unknown");
        };
        assert_eq!((saved.first, saved.placed), (3, vec![at(13, 0, 1)]));
        assert_eq!(positions, [None, Some(Position(14))]);
        assert!(matches!(
            outcome.part(4, 6),
            Err(AppendError::Partly { .. })
        ));
    }
}
