//! The reactions of a client to failures, on a cluster in memory.

use milonga_wire::{Position, Request, StreamId, WriteKind};

use super::*;
use crate::End;
use crate::append::outcome::AppendError;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Gate, is_write, once, rebuild};

/// Positions that were issued and never written vanish with their term. A session never gets a
/// lower end because of that.
#[tokio::test(start_paused = true)]
async fn the_end_never_goes_back_within_a_session() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.burn(9, &[]);
    assert_eq!(log.end().await.unwrap().position, Position(10));
    cluster.restart_sequencer("q-0");
    cluster.next_term().await;

    let end = log.end().await.unwrap();
    assert_eq!(
        (end.position, end.counter, end.term),
        (Position(10), Position(1), Term(1))
    );
    assert_eq!(log.append("b").await.unwrap(), Position(1));
    let fresh = cluster.client(Role::Reader).end().await.unwrap();
    assert_eq!(fresh.position, Position(2));
}

#[tokio::test(start_paused = true)]
async fn the_end_includes_the_last_positions_of_streams() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Trusted);
    let one = StreamId([1; 16]);
    let other = StreamId([2; 16]);
    for _ in 0..6 {
        log.append_to("a", &[one]).await.unwrap();
    }
    let before = |end: &End, index: usize| end.streams[index].backpointers.clone();
    let known = |positions: &[u64]| {
        milonga_wire::Backpointers::Known(positions.iter().copied().map(Position).collect())
    };

    let end = log.end_of(&[one, other]).await.unwrap();
    assert_eq!(
        (before(&end, 0), before(&end, 1)),
        (known(&[5, 4, 3, 2]), known(&[]))
    );
    cluster.next_term().await;
    let end = log.end_of(&[one]).await.unwrap();
    assert_eq!(before(&end, 0), known(&[5, 4, 3, 2]));
}

/// A proposer died after it had sealed only the sequencer. The log issued no positions any more,
/// but all other clients took the cluster for healthy.
#[tokio::test(start_paused = true)]
async fn a_control_client_finishes_a_term_that_only_the_sequencer_is_sealed_for() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    log.append("a").await.unwrap();
    let layout = cluster.layout();
    let next = layout.term.next();
    let calls = &log.calls;
    calls
        .sequencer(&layout.sequencer, next, SequencerRequest::Seal)
        .await
        .unwrap();

    assert_eq!(log.append("b").await.unwrap(), Position(1));
    assert_eq!(cluster.layout().term, next);
}

/// A restarted sequencer issues nothing until a new term names it. Any control client makes that
/// term.
#[tokio::test(start_paused = true)]
async fn a_control_client_bootstraps_a_restarted_sequencer() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Control);
    log.append("a").await.unwrap();
    cluster.restart_sequencer("q-0");

    assert_eq!(log.append("b").await.unwrap(), Position(1));
    let layout = cluster.layout();
    assert_eq!(
        (layout.term, layout.sequencer.name.as_str()),
        (Term(1), "q-0")
    );
    assert_eq!(log.end().await.unwrap().counter, Position(2));
}

/// A client that may not change layouts reports the suspect to the layout servers, waits for the
/// change, and continues.
#[tokio::test(start_paused = true)]
async fn a_writer_reports_and_waits_until_a_control_client_changes_the_layout() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.restart_sequencer("q-0");
    let waiting = log.clone();
    let waiting = tokio::spawn(async move { waiting.append("b").await });
    log.host().clock.sleep(Duration::from_secs(3)).await;

    let reports = cluster.reports();
    let is_suspect = |report: &HealthReport| matches!(report, HealthReport::Suspect { server, .. } if server.as_str() == "q-0");
    assert!(
        !reports.is_empty() && reports.iter().all(is_suspect),
        "{reports:?}"
    );
    assert!(reports.len() <= 4, "{} reports in 3 s", reports.len());
    assert_eq!(cluster.layout().term, Term(0));
    assert_eq!(cluster.count(|seen| seen.request.verb() == "seal"), 0);
    cluster.next_term().await;
    assert_eq!(waiting.await.unwrap().unwrap(), Position(1));
}

/// A term that is sealed but not decided stops all clients. The change therefore outlives the
/// operation that began it.
#[tokio::test(start_paused = true)]
async fn a_change_goes_on_when_the_operation_that_began_it_has_ended() {
    let cluster = Cluster::new(1, 2, 1);
    let deadline = Duration::from_millis(100);
    let hurried = Options {
        deadline,
        ..Options::default()
    };
    let log = cluster.client_with(Role::Control, hurried);
    let writer = cluster.client(Role::Trusted);
    writer.append("a").await.unwrap();
    cluster.restart_sequencer("q-0");
    let gate = Gate::new();
    let held = gate.clone();
    cluster.rule(move |_, request| {
        let is_proposal = matches!(request, Request::Layout(LayoutRequest::Propose { .. }));
        is_proposal.then(|| Fault::Hold(held.clone()))
    });

    let ended = log.append("b").await;
    assert!(
        matches!(
            &ended,
            Err(AppendError::NotAppended {
                why: Unavailable::Deadline(..)
            })
        ),
        "{ended:?}"
    );
    assert_eq!(cluster.layout().term, Term(0));
    gate.arrived().await;
    gate.open();
    assert_eq!(writer.append("c").await.unwrap(), Position(1));
}

/// A standby takes over from a sequencer that failed permanently.
#[tokio::test(start_paused = true)]
async fn a_standby_takes_over_from_a_silent_sequencer() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Control);
    for _ in 0..3 {
        log.append("a").await.unwrap();
    }
    cluster.rule(|server, _| (server == "q-0").then_some(Fault::Down));

    assert_eq!(log.append("b").await.unwrap(), Position(3));
    assert_eq!(cluster.layout().sequencer.name.as_str(), "q-1");
}

/// A restarted unit serves what it holds. What it does not know is recovered from its peer, or
/// filled with junk if no unit holds it.
#[tokio::test(start_paused = true)]
async fn a_restarted_unit_is_listed_again_and_what_it_lacks_is_recovered() {
    // An append that the head refuses loses its position; one that has reached the head is
    // completed.
    for (restarted, position) in [("u-00", 5), ("u-01", 4)] {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        log.append("a").await.unwrap();
        cluster.burn(2, &[]);
        log.append("b").await.unwrap();
        cluster.put(restarted, 0, None);
        cluster.restart_unit(restarted);

        let appended = log.append("c").await.unwrap();
        assert_eq!(appended, Position(position), "{restarted}");
        assert_eq!(cluster.layout().term, Term(1));
        let entries = log
            .read_range(Span::new(Position(0), appended.next()))
            .await
            .unwrap();
        let (junk, data): (Vec<_>, Vec<_>) = entries
            .iter()
            .partition(|entry| matches!(entry.kind, EntryKind::Junk { .. }));
        let data: Vec<&[u8]> = data
            .iter()
            .map(|entry| entry.payload().unwrap().as_ref())
            .collect();
        assert_eq!(data, [b"a", b"b", b"c"], "{restarted}");
        assert_eq!(junk.len() as u64, position - 2);
        for position in 0..=position {
            let slot = cluster.slot("u-00", position);
            assert!(slot.is_some() && slot == cluster.slot("u-01", position));
        }
    }
}

/// H21: an accepted layout may be decided although its proposer died. It is finished, and no other
/// takes its place.
#[tokio::test(start_paused = true)]
async fn an_accepted_layout_is_finished_and_not_replaced() {
    let cluster = Cluster::new(1, 1, 1);
    let first = cluster.client(Role::Control);
    let second = cluster.client(Role::Control);
    cluster.rule(once("l-0", "propose a layout", Fault::LoseReply));
    let proposed = rebuild(&first, "the first").await;
    assert!(proposed.is_err(), "{proposed:?}");
    assert_eq!(cluster.layout().term, Term::GENESIS);

    let decided = rebuild(&second, "the second").await.unwrap();
    assert_eq!(decided.layout.origin.why, "the first");
    assert_eq!(cluster.layout(), decided.layout);
}

/// H19: a proposer that finds the term promised to another one leaves it a moment to finish, and
/// does not outbid it.
#[tokio::test(start_paused = true)]
async fn a_proposer_that_comes_second_lets_the_first_finish() {
    let cluster = Cluster::new(1, 1, 1);
    let first = cluster.client(Role::Control);
    let second = cluster.client(Role::Control);
    let gate = Gate::new();
    cluster.rule(once("l-0", "propose a layout", Fault::Hold(gate.clone())));
    let clock = first.host().clock.clone();
    let first = tokio::spawn(async move { rebuild(&first, "the first").await });
    gate.arrived().await;
    let second = tokio::spawn(async move { rebuild(&second, "the second").await });
    clock.sleep(Duration::from_millis(5)).await;
    gate.open();

    for decided in [first.await.unwrap(), second.await.unwrap()] {
        assert_eq!(decided.unwrap().layout.origin.why, "the first");
    }
    assert_eq!(cluster.seen("l-0", "prepare a layout"), 1);
}

/// H38: entries are recovered from the head down. If only lower units held one, it could be read,
/// and then lost with them.
#[tokio::test(start_paused = true)]
async fn recovered_entries_go_down_their_chain_from_the_head() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    log.append("a").await.unwrap();
    for unit in ["u-00", "u-02"] {
        cluster.put(unit, 0, None);
        cluster.restart_unit(unit);
    }

    cluster.next_term().await;
    let entry = log.read(Position(0)).await.unwrap();
    assert_eq!(entry.payload().unwrap(), "a");

    let first_copy = |server: &str| {
        let mut number = 0;
        let mut first = None;
        cluster.count(|seen| {
            number += 1;
            if seen.server == server && is_write(&seen.request, WriteKind::Copy) {
                first.get_or_insert(number);
            }
            false
        });
        first.expect("every unit of the chain is sent it")
    };
    assert!(first_copy("u-00") < first_copy("u-01"));
    assert!(first_copy("u-01") < first_copy("u-02"));
}

/// H19: many clients that meet the same failure make one term.
#[tokio::test(start_paused = true)]
async fn many_control_clients_that_meet_a_failure_make_few_terms() {
    let cluster = Cluster::new(2, 2, 1);
    let logs: Vec<Log> = (0..8).map(|_| cluster.client(Role::Control)).collect();
    for log in &logs {
        log.append("a").await.unwrap();
    }
    cluster.restart_sequencer("q-0");
    let appends = logs.iter().map(|log| log.append("b"));
    let mut positions: Vec<u64> = futures_util::future::join_all(appends)
        .await
        .into_iter()
        .map(|position| position.unwrap().0)
        .collect();
    positions.sort_unstable();

    assert_eq!(cluster.layout().term, Term(1));
    assert_eq!(positions, (8..16).collect::<Vec<_>>());
}

/// H43: without a confirmation by the layout servers no end is returned.
#[tokio::test(start_paused = true)]
async fn an_unconfirmed_end_is_not_returned() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.rule(|server, request| {
        let refusal = Refusal::Unconfirmed { term: Term(0) };
        (server == "q-0" && request.verb() == "end").then_some(Fault::Refuse(refusal))
    });

    let unknown = log.end().await;
    assert!(
        matches!(unknown, Err(Unavailable::Deadline(..))),
        "{unknown:?}"
    );
}

/// H2, H43: a client that is far from the sequencer asks the layout servers itself. A sequencer
/// that was replaced while it could not be reached by others still answers, with an old end.
#[tokio::test(start_paused = true)]
async fn an_end_from_afar_is_confirmed_at_the_same_time() {
    let cluster = Cluster::parallel(3);
    cluster.set_round_trip("q-0", Duration::from_millis(80));
    let reader = cluster.client(Role::Reader);
    let control = cluster.client(Role::Control);
    control.append("a").await.unwrap();
    assert_eq!(reader.end().await.unwrap().position, Position(1));
    let seen = ["end", "tail"].map(|verb| cluster.seen("q-0", verb));
    assert_eq!((seen, cluster.seen("l", "confirm")), ([0, 1], 1));

    // The sequencer asks those that this client cannot reach.
    cluster.rule(once("l-0", "confirm", Fault::LoseRequest));
    assert_eq!(reader.end().await.unwrap().position, Position(1));
    assert_eq!(cluster.seen("q-0", "end"), 1);

    cluster.rule(|server, request| {
        (server == "q-0" && request.verb() != "tail").then_some(Fault::Down)
    });
    control.append("b").await.unwrap();
    assert_eq!(cluster.layout().sequencer.name.as_str(), "q-1");
    assert_eq!(reader.end().await.unwrap().position, Position(2));
    assert_eq!(cluster.seen("q-0", "tail"), 3);
}

/// Background work lasts as long as a handle to the client exists.
#[tokio::test(start_paused = true)]
async fn background_work_ends_when_the_last_user_drops_the_client() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Control);
    let (held, mut dropped) = oneshot::channel::<()>();
    log.background(|log| async move {
        let _held = (held, log);
        std::future::pending::<()>().await;
    });
    let other = log.clone();
    drop(log);
    other.append("a").await.unwrap();
    assert_eq!(dropped.try_recv(), Err(oneshot::error::TryRecvError::Empty));

    let clock = other.host().clock.clone();
    drop(other);
    let dropped = clock.within(Duration::from_secs(1), dropped).await;
    dropped.expect("the work has ended").unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn other_options_change_the_timeout_of_calls() {
    let call = Duration::from_secs(77);
    let log = Cluster::new(1, 1, 1).client(Role::Reader);
    let log = log.with_options(Options {
        call,
        ..Options::default()
    });
    assert_eq!(log.calls.within, call);
}
