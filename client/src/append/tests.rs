//! Appends: three outcomes, and one entry per record, whatever messages are lost.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_wire::limits::WINDOW_POSITIONS;
use milonga_wire::{Role, SequencerRequest, SpaceClass, Span, Term, WriteKind};

use super::*;
use crate::append::saved::{RecordOutcome, RecordRange, SavedAppend};
use crate::cluster::options::Options;
use crate::read::entry::Entry;
use crate::testing::{Cluster, Fault, Gate, is_write, once};

fn records(count: u8) -> Vec<Bytes> {
    (0..count)
        .map(|number| Bytes::from(format!("r{number}")))
        .collect()
}

/// All records of the log, with their positions.
async fn held(cluster: &Cluster) -> Vec<(u64, Bytes)> {
    let span = Span::new(Position::FIRST, Position(u64::MAX));
    let entries = cluster
        .client(Role::Trusted)
        .read_range(span)
        .await
        .unwrap();
    let data = |entry: Entry| Some((entry.position.0, entry.payload()?.clone()));
    entries.into_iter().filter_map(data).collect()
}

fn short_deadline() -> Options {
    Options {
        deadline: Duration::from_millis(400),
        call: Duration::from_millis(100),
        ..Options::default()
    }
}

/// C3: retries carry the same stamp, by which units recognise them.
#[tokio::test(start_paused = true)]
async fn an_append_is_one_entry_though_every_server_loses_its_first_reply() {
    let cluster = Cluster::new(2, 3, 1);
    let mut lost = BTreeSet::new();
    cluster.rule(move |server, request| {
        let is_first = lost.insert((server.to_owned(), request.verb()));
        is_first.then_some(Fault::LoseReply)
    });
    let log = cluster.client(Role::Trusted);
    let appended = log.append_batch(&records(4), &[]).await.unwrap();

    cluster.heal();
    let held: Vec<(u64, Bytes)> = held(&cluster).await;
    let expected = appended.positions.iter().map(|position| position.0);
    assert_eq!(held, expected.zip(records(4)).collect::<Vec<_>>());
}

/// C3: a lost token leaves a hole, and nothing else.
#[tokio::test(start_paused = true)]
async fn a_lost_token_burns_its_position_and_nothing_else() {
    let cluster = Cluster::new(1, 2, 1);
    cluster.rule(once("q", "take tokens", Fault::LoseReply));
    let log = cluster.client(Role::Trusted);

    assert_eq!(log.append("a").await.unwrap(), Position(1));
    assert_eq!(held(&cluster).await, [(1, Bytes::from("a"))]);
}

/// CORFU (NSDI '12), "Filling holes": the filler wins, the writer goes elsewhere.
#[tokio::test(start_paused = true)]
async fn a_hole_left_by_a_slow_writer_is_filled_once_and_its_entry_lands_once_elsewhere() {
    let cluster = Cluster::new(1, 3, 1);
    let writer = cluster.client(Role::Trusted);
    let reader = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));
    let slow = tokio::spawn(async move { writer.append("slow").await });
    gate.arrived().await;

    let filled = reader.read(Position(0)).await.unwrap();
    let again = reader.read(Position(0)).await.unwrap();
    gate.open();

    assert_eq!(filled.kind, crate::EntryKind::Junk { term: Term(0) });
    assert_eq!(again, filled);
    assert_eq!(cluster.seen("u-00", "fill"), 1);
    assert_eq!(slow.await.unwrap().unwrap(), Position(1));
    assert_eq!(held(&cluster).await, [(1, Bytes::from("slow"))]);
}

/// H8, H41: a token is not valid in another term. No unit held anything at or above the start of
/// the segment that the *next* term opened.
#[tokio::test(start_paused = true)]
async fn a_token_of_an_ended_term_that_was_not_written_is_taken_again() {
    let cluster = Cluster::new(2, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u", "write", Fault::Hold(gate.clone())));
    let late = tokio::spawn(async move { writer.append("late").await });
    gate.arrived().await;
    // The sequencer loses its counter with the term, so the position is issued again, to another
    // append.
    cluster.restart_sequencer("q-0");
    assert_eq!(cluster.next_term().await.open_segment().start, Position(0));
    assert_eq!(other.append("other").await.unwrap(), Position(0));
    cluster.next_term().await;
    cluster.forget();
    gate.open();

    let position = late.await.unwrap().unwrap();
    assert_eq!(position, Position(1));
    // The layout alone proves the outcome: no position had to be resolved.
    assert_eq!(cluster.seen("u", "fill"), 0);
    let both = [(0, Bytes::from("other")), (1, Bytes::from("late"))];
    assert_eq!(held(&cluster).await, both);
}

/// H41: compared with the start of its own term, this entry would seem lost, and would be appended
/// twice.
#[tokio::test(start_paused = true)]
async fn an_entry_that_reached_a_head_before_its_term_ended_is_found_there() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-01", "write", Fault::Hold(gate.clone())));
    let late = tokio::spawn(async move { writer.append("late").await });
    gate.arrived().await;
    for _ in 0..3 {
        cluster.next_term().await;
    }
    gate.open();

    assert_eq!(late.await.unwrap().unwrap(), Position(0));
    assert_eq!(held(&cluster).await, [(0, Bytes::from("late"))]);
}

/// The position was issued below the start of the next term, but never written. It must be
/// resolved, not guessed.
#[tokio::test(start_paused = true)]
async fn a_token_below_the_next_terms_start_is_resolved_before_another_is_taken() {
    let cluster = Cluster::new(1, 2, 1);
    let writer = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));
    let late = tokio::spawn(async move { writer.append("late").await });
    gate.arrived().await;
    other.append("other").await.unwrap();
    cluster.next_term().await;
    gate.open();

    assert_eq!(late.await.unwrap().unwrap(), Position(2));
    let both = [(1, Bytes::from("other")), (2, Bytes::from("late"))];
    assert_eq!(held(&cluster).await, both);
    assert!(cluster.seen("u-00", "fill") >= 1);
}

/// The end of a term costs one refusal and one read of the layout.
#[tokio::test(start_paused = true)]
async fn a_client_of_an_ended_term_goes_on_in_the_next() {
    let cluster = Cluster::new(2, 2, 1);
    let log = cluster.client(Role::Trusted);
    log.append("a").await.unwrap();
    cluster.next_term().await;
    cluster.forget();

    log.append("b").await.unwrap();
    assert_eq!(log.layout().await.unwrap().layout.term, Term(1));
    assert!(cluster.seen("l", "read the layout") <= 1);
    assert_eq!(cluster.seen("q", "take tokens"), 2);
}

/// The records of an ordered append are in the log up to one of them, in order, whatever happens to
/// its slices.
#[tokio::test(start_paused = true)]
async fn an_ordered_append_keeps_its_order_when_a_middle_slice_loses_its_place() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let mut producer = log.producer(&[]);
    let gate = Gate::new();
    cluster.rule(once("u-10", "write", Fault::Hold(gate.clone())));
    let producing = tokio::spawn(async move { producer.append(&records(6)).await });
    gate.arrived().await;
    other.fill(Position(3)).await.unwrap();
    gate.open();

    let positions: Vec<u64> = producing
        .await
        .unwrap()
        .unwrap()
        .iter()
        .map(|position| position.0)
        .collect();
    assert_eq!(positions, [0, 1, 4, 5, 6, 7]);
    let expected: Vec<(u64, Bytes)> = positions.into_iter().zip(records(6)).collect();
    assert_eq!(held(&cluster).await, expected);
}

/// The same batch without the order: only the slice that lost its positions moves.
#[tokio::test(start_paused = true)]
async fn a_batch_appends_again_only_the_slice_that_lost_its_place() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    let gate = Gate::new();
    cluster.rule(once("u-10", "write", Fault::Hold(gate.clone())));
    let appending = tokio::spawn(async move { log.append_batch(&records(6), &[]).await });
    gate.arrived().await;
    other.fill(Position(2)).await.unwrap();
    gate.open();

    let appended = appending.await.unwrap().unwrap();
    assert_eq!(appended.positions, [0, 1, 6, 7, 4, 5].map(Position));
    assert_eq!(held(&cluster).await.len(), 6);
}

/// The third outcome: another process can resolve the saved append later, and always gets the same
/// answer.
#[tokio::test(start_paused = true)]
async fn an_unknown_append_carries_what_resolves_it() {
    for (reached, outcome) in [
        ("u-01", RecordOutcome::Appended(Position(1))),
        ("u-00", RecordOutcome::NotAppended),
    ] {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client_with(Role::Trusted, short_deadline());
        log.append("before").await.unwrap();
        // From the write to `reached` on, no unit receives anything.
        let mut silent = false;
        cluster.rule(move |server, request| {
            silent |= server == reached && request.verb() == "write";
            (silent && server.starts_with('u')).then_some(Fault::LoseRequest)
        });
        let unknown = log.append("x").await;
        let Err(AppendError::Unknown {
            saved, positions, ..
        }) = unknown
        else {
            panic!("{unknown:?}");
        };
        assert_eq!(positions, [None]);
        cluster.heal();

        let saved: SavedAppend = saved.to_string().parse().unwrap();
        for _ in 0..2 {
            let other = cluster.client(Role::Trusted);
            assert_eq!(other.resume(&saved).await.unwrap(), [(0, outcome)]);
        }
        cluster.next_term().await;
        let other = cluster.client(Role::Trusted);
        assert_eq!(other.resume(&saved).await.unwrap(), [(0, outcome)]);
    }
}

/// The position was trimmed meanwhile, so neither yes nor no would be true.
#[tokio::test(start_paused = true)]
async fn what_was_trimmed_meanwhile_stays_unknown() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Control);
    let position = log.append("a").await.unwrap();
    log.append("b").await.unwrap();
    log.trim(Position(1)).await.unwrap();

    let placed = RecordRange {
        term: Term(0),
        first: position,
        record: 0,
        count: 2,
        is_unlocated: false,
    };
    let saved = SavedAppend {
        session: log.session(),
        request: 0,
        first: 0,
        placed: vec![placed],
        before: 0,
    };
    assert_eq!(
        log.resume(&saved).await.unwrap(),
        [(0, RecordOutcome::Unknown), (1, RecordOutcome::NotAppended)]
    );
}

/// The order of later appends could not be kept.
#[tokio::test(start_paused = true)]
async fn a_producer_stops_after_an_unknown_outcome() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client_with(Role::Trusted, short_deadline());
    let mut producer = log.producer(&[]);
    let mut silent = false;
    cluster.rule(move |server, request| {
        silent |= is_write(request, WriteKind::Follow);
        (silent && server.starts_with('u')).then_some(Fault::LoseRequest)
    });
    let unknown = producer.append(&records(3)).await;
    assert!(
        matches!(unknown, Err(AppendError::Unknown { .. })),
        "{unknown:?}"
    );
    cluster.heal();

    let refused = producer.append(&records(1)).await;
    assert!(
        matches!(refused, Err(AppendError::NotAppended { .. })),
        "{refused:?}"
    );
}

/// Regression: the numbers started over with each batch, so callers appended the wrong records
/// again.
#[tokio::test(start_paused = true)]
async fn a_resume_numbers_records_like_the_call_of_their_producer() {
    let cluster = Cluster::new(2, 2, 2);
    let log = cluster.client_with(Role::Trusted, short_deadline());
    let mut batches = 0;
    cluster.rule(move |server, request| {
        batches += u32::from(is_write(request, WriteKind::Follow));
        (batches > 2 && server.starts_with('u')).then_some(Fault::LoseRequest)
    });
    let failed = log.producer(&[]).append(&records(9)).await;
    let Err(AppendError::Unknown { saved, .. }) = failed else {
        panic!("{failed:?}");
    };
    cluster.heal();

    let outcomes = log.resume(&saved.to_string().parse().unwrap()).await;

    assert_eq!(
        outcomes.unwrap(),
        [4, 5].map(|it| (it, RecordOutcome::Appended(Position(it))))
    );
}

/// Nothing was sent, so the outcome is definite, even after the deadline.
#[tokio::test(start_paused = true)]
async fn an_append_that_never_got_a_token_is_proved_not_appended() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client_with(Role::Trusted, short_deadline());
    cluster.rule(|server, _| server.starts_with('q').then_some(Fault::Down));

    let refused = log.append("a").await;
    assert!(
        matches!(&refused, Err(AppendError::NotAppended { why }) if why.is_retryable()),
        "{refused:?}"
    );
}

/// U11 at the client: a full disk is a definite answer. Repeated attempts leave one hole.
#[tokio::test(start_paused = true)]
async fn a_full_disk_is_a_definite_answer() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    cluster.full("u-00", true);
    for _ in 0..3 {
        let refused = log.append("a").await;
        let Err(AppendError::NotAppended { why }) = &refused else {
            panic!("{refused:?}");
        };
        assert!(is_full(why), "{why}");
    }
    cluster.full("u-00", false);
    assert_eq!(log.append("b").await.unwrap(), Position(1));
}

/// A full chain stops the appends that belong on it, and no others.
#[tokio::test(start_paused = true)]
async fn where_one_chain_is_full_the_others_take_appends() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Trusted);
    cluster.full("u-00", true);
    let mut appended = vec![];
    for _ in 0..4 {
        appended.extend(log.append("a").await.ok());
    }
    assert_eq!(appended, [Position(1), Position(3)]);
}

fn is_full(why: &Unavailable) -> bool {
    matches!(why, Unavailable::Refused(_, refusal) if *refusal == Refusal::DiskFull)
}

/// 3.8: a full unit below the head refuses a record that the head already has. From then on the
/// client asks the unit before it writes, until there is room. Later records are thus proved to be
/// on no unit, and use no space at the head.
#[tokio::test(start_paused = true)]
async fn a_unit_below_the_head_that_is_full_is_asked_before_more_is_decided() {
    for full in ["u-01", "u-02"] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Trusted);
        log.append("a").await.unwrap();
        cluster.full(full, true);
        let is_full = |why: &Unavailable| {
            let refusal = Refusal::DiskFull;
            matches!(why, Unavailable::Refused(server, found) if server.contains(full) && *found == refusal)
        };

        let first = log.append("b").await;
        let Err(AppendError::Unknown { saved, why, .. }) = first else {
            panic!("{first:?}");
        };
        assert!(is_full(&why), "{why}");
        for _ in 0..3 {
            let next = log.append("c").await;
            assert!(
                matches!(&next, Err(AppendError::NotAppended { why }) if is_full(why)),
                "{next:?}"
            );
            assert_eq!(cluster.slot("u-00", 2), None);
        }
        let held = log.read(Position(0)).await.unwrap();
        assert_eq!(held.payload().unwrap(), "a");

        cluster.full(full, false);
        assert_eq!(log.append("d").await.unwrap(), Position(2));
        let resumed = log.resume(&saved).await.unwrap();
        assert_eq!(resumed, [(0, RecordOutcome::Appended(Position(1)))]);
        let asked = cluster.seen(full, "describe");
        log.append("e").await.unwrap();
        assert_eq!(cluster.seen(full, "describe"), asked, "it has room");
    }
}

/// 3.8: a unit below the head stores what the head has in its reserve, and is asked before later
/// writes. No write stays partial, and the reserve remains for others.
#[tokio::test(start_paused = true)]
async fn a_unit_that_has_its_reserve_left_takes_what_is_under_way_and_is_asked_before_more() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Trusted);
    cluster.in_reserve("u-02");

    assert_eq!(log.append("a").await.unwrap(), Position(0));
    let next = log.append("b").await;
    assert!(
        matches!(&next, Err(AppendError::NotAppended { why }) if why.to_string().contains("u-02")),
        "{next:?}"
    );
    assert_eq!(cluster.slot("u-00", 1), None);
}

/// 3.8: a refused class leaves no holes, costs the others no call, and resumes by itself.
#[tokio::test(start_paused = true)]
async fn each_class_of_space_is_refused_by_itself() {
    let cluster = Cluster::new(1, 2, 1);
    let bulk = cluster.client(Role::Trusted);
    let essential = bulk.with_space(SpaceClass::Essential);
    let reserve = bulk.with_space(SpaceClass::Reserve);
    cluster.refuse_bulk("u-00");

    assert_eq!(essential.append("a").await.unwrap(), Position(0));
    let (refused, taken) = tokio::join!(bulk.append("b"), essential.append("c"));
    assert!(matches!(refused, Err(AppendError::NotAppended { .. })));
    assert_eq!(taken.unwrap(), Position(1));
    let asked = cluster.seen("u-00", "describe");
    essential.append("d").await.unwrap();
    assert_eq!(cluster.seen("u-00", "describe"), asked);

    cluster.in_reserve("u-00");
    assert_eq!(reserve.append("e").await.unwrap(), Position(3));
    essential.append("f").await.unwrap_err();
    cluster.full("u-00", false);
    assert_eq!(bulk.append("g").await.unwrap(), Position(4));
}

/// C2: a unit below the head holds another entry. Nothing is acknowledged, and the append ends with
/// an error.
#[tokio::test(start_paused = true)]
async fn a_chain_that_diverged_is_reported_and_never_acknowledged() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    let other = cluster.client(Role::Trusted);
    other.append("of another").await.unwrap();
    cluster.write("u-01", 1, cluster.slot("u-01", 0)).await;

    let diverged = log.append("mine").await;
    assert!(
        matches!(
            &diverged,
            Err(AppendError::Unknown { why: Unavailable::Diverged(why), .. })
                if why.contains("u-01") && why.contains('1')
        ),
        "{diverged:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_append_over_a_bound_is_refused_before_anything_is_asked() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Trusted);
    let stream = StreamId([1; 16]);

    let large = log.append(vec![0; ENTRY_BYTES_MAX + 1]).await;
    let empty = log.append_batch(&[], &[]).await.map(drop);
    let twice = log.append_to("a", &[stream, stream]).await;

    let advice = empty.as_ref().unwrap_err().to_string();
    assert!(advice.ends_with("needs at least 1 record"), "{advice}");
    for refused in [large.map(drop), empty, twice.map(drop)] {
        assert!(
            matches!(refused, Err(AppendError::NotAppended { .. })),
            "{refused:?}"
        );
    }
    assert_eq!(cluster.count(|_| true), 0);
}

/// Positions that were issued and never written must not block the log.
#[tokio::test(start_paused = true)]
async fn an_append_far_above_what_the_units_hold_moves_their_windows_on() {
    let cluster = Cluster::new(2, 2, 3);
    let log = cluster.client(Role::Trusted);
    let decided = log.layout().await.unwrap();
    let layout = &decided.layout;
    let burnt = 5 * WINDOW_POSITIONS / 2;
    for _ in 0..=burnt / u64::from(BATCH_RECORDS_MAX) {
        let request = SequencerRequest::Tokens {
            count: BATCH_RECORDS_MAX,
            streams: vec![],
            bytes: 0,
        };
        let calls = &log.calls;
        calls
            .sequencer(&layout.sequencer, layout.term, request)
            .await
            .unwrap();
    }

    let position = log.append("far").await.unwrap();
    assert!(position.0 > burnt);
    let batch = log.append_batch(&records(9), &[]).await.unwrap();
    let read = log.read(batch.positions[8]).await.unwrap();
    assert_eq!(read.payload(), Some(&records(9)[8]));
    let fills = cluster.seen("u-00", "fill") + cluster.seen("u-10", "fill");
    assert!((1..=8).contains(&fills), "{fills}");
}

/// An append that may have reached a unit has an unknown outcome; one that reached none is
/// definite.
#[tokio::test(start_paused = true)]
async fn an_append_that_never_reached_the_head_is_not_appended() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client_with(Role::Trusted, short_deadline());
    cluster.rule(|server, request| {
        (server == "u-00" && request.verb() == "write").then_some(Fault::Down)
    });
    let result = log.append("a").await;
    assert!(
        matches!(result, Err(AppendError::NotAppended { .. })),
        "{result:?}"
    );

    cluster.heal();
    cluster.rule(|server, request| {
        (server == "u-01" && request.verb() == "write").then_some(Fault::Down)
    });
    let result = log.append("b").await;
    assert!(
        !matches!(result, Err(AppendError::NotAppended { .. })),
        "{result:?}"
    );
}

/// H30: a write to a failing disk may be found after a restart.
#[tokio::test(start_paused = true)]
async fn an_append_at_a_head_whose_disk_failed_is_not_proved_to_be_lost() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client_with(Role::Trusted, short_deadline());
    cluster.rule(|server, request| {
        let why = "a test".to_owned();
        match request.verb() {
            "write" if server == "u-00" => Some(Fault::Refuse(Refusal::DiskFailed { why })),
            "read" => Some(Fault::LoseRequest),
            _ => None,
        }
    });
    let result = log.append("a").await;
    assert!(
        matches!(result, Err(AppendError::Unknown { .. })),
        "{result:?}"
    );
}

/// The work after a deadline takes at most a quarter of it.
#[tokio::test(start_paused = true)]
async fn an_append_ends_soon_after_its_deadline_whichever_server_is_silent() {
    for (silent, verb) in [
        ("u-01", "write"),
        ("u", "write"),
        ("q", "take tokens"),
        ("u-00", "read"),
    ] {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client_with(
            Role::Trusted,
            Options {
                deadline: Duration::from_secs(2),
                ..Options::default()
            },
        );
        log.append("first").await.unwrap();
        cluster.rule(move |server, request| {
            let is_write = request.verb() == "write" && server == "u-01";
            let asked = server.starts_with(silent) && request.verb() == verb;
            (asked || (verb == "read" && is_write)).then_some(Fault::LoseRequest)
        });
        let clock = &log.host().clock;
        let began = clock.now();
        log.append("late").await.unwrap_err();
        let took = clock.now().since(began);
        assert!(took <= Duration::from_millis(3_100), "{silent}: {took:?}");
    }
}

/// VOUCH-6: each batch has slices on both chains, and the ninth exceeds the allowance.
#[tokio::test(start_paused = true)]
async fn only_a_writer_that_leaves_positions_unused_is_limited_and_named() {
    let cluster = Cluster::new(2, 1, 4_096);
    let [honest, faulty] = [0, 1].map(|_| cluster.client(Role::Writer));
    let records = vec![Bytes::new(); BATCH_RECORDS_MAX as usize];
    let layout = cluster.layout();
    let take = |session| {
        let stamp = milonga_wire::Stamp {
            session,
            request: 0,
            record: 0,
        };
        faulty.ask_sequencer(
            &layout,
            super::token::token_request(faulty.caller(), stamp, &[], &records, None),
        )
    };

    assert!(take(honest.session()).await.is_err(), "VOUCH-7");
    for batch in 0..9 {
        assert_eq!(take(faulty.session()).await.is_ok(), batch < 8);
        honest.append_batch(&records, &[]).await.unwrap();
    }

    honest.host().clock.sleep(Duration::from_secs(3)).await;
    let described = honest
        .calls
        .describe(&layout.sequencer, milonga_wire::ServerKind::Sequencer)
        .await
        .unwrap();
    assert_eq!(described.wasteful_writers, [faulty.caller().name.clone()]);
}

/// PAR-14 with VOUCH-2.
#[tokio::test(start_paused = true)]
async fn an_untrusted_writer_far_away_posts_its_records() {
    let cluster = Cluster::parallel(2);
    cluster.set_round_trip(
        cluster.layout().sequencer.name.as_str(),
        Duration::from_millis(50),
    );
    let log = cluster.client(Role::Writer);

    for record in ["first", "second"] {
        let position = log.append(record).await.unwrap();
        assert_eq!(log.read(position).await.unwrap().payload().unwrap(), record);
    }

    assert_eq!(
        ["write-vouched", "post"].map(|verb| cluster.seen("u-00", verb)),
        [1, 1]
    );
}

/// A client that is far from the sequencer, with one record in the log: it knows the term now.
async fn from_afar() -> (Cluster, Log) {
    let cluster = Cluster::parallel(3);
    cluster.set_round_trip("q-0", Duration::from_millis(80));
    let log = cluster.client(Role::Trusted);
    log.append("first").await.unwrap();
    cluster.forget();
    (cluster, log)
}

/// PAR-14.
#[tokio::test(start_paused = true)]
async fn records_from_afar_travel_while_their_positions_are_issued() {
    let (cluster, log) = from_afar().await;
    assert_eq!(log.append("early").await.unwrap(), Position(1));
    assert_eq!(
        (cluster.seen("u", "post"), cluster.seen("u", "write")),
        (3, 0)
    );

    // A unit that does not get the record is written to as usual.
    cluster.rule(once("u-01", "post", Fault::LoseRequest));
    assert_eq!(log.append("late").await.unwrap(), Position(2));
    assert_eq!(cluster.seen("u", "write"), 3);
}

/// C3: units hold the record at a position unknown to this client. It must not be appended again.
#[tokio::test(start_paused = true)]
async fn a_record_whose_token_reply_was_lost_is_found() {
    for is_over in [false, true] {
        let (cluster, log) = from_afar().await;
        let gate = Gate::new();
        cluster.rule(once("q-0", "take tokens", Fault::Hold(gate.clone())));
        cluster.rule(once("q-0", "take tokens", Fault::LoseReply));
        let appending = log.clone();
        let appended = tokio::spawn(async move { appending.append("early").await });
        gate.arrived().await;
        if is_over {
            // A sequencer that keeps running would still name the position.
            cluster.restart_sequencer("q-0");
            cluster.next_term().await;
        }
        gate.open();
        assert_eq!(appended.await.unwrap().unwrap(), Position(1));
        assert_eq!(log.end().await.unwrap().counter, Position(2), "{is_over}");
    }
}

/// The client that lost the sequencer asks it again; others wait for the next term.
#[tokio::test(start_paused = true)]
async fn an_append_without_known_positions_is_resumed() {
    for is_stored in [true, false] {
        let (cluster, log) = from_afar().await;
        cluster.rule(move |_, request| {
            let lost = if is_stored {
                Fault::LoseReply
            } else {
                Fault::LoseRequest
            };
            (request.verb() == "take tokens").then_some(lost)
        });
        let unknown = log.with_options(short_deadline()).append("early").await;
        let Err(AppendError::Unknown { saved, .. }) = unknown else {
            panic!("{unknown:?}")
        };
        let saved: SavedAppend = saved.to_string().parse().unwrap();
        cluster.heal();
        let other = cluster.client(Role::Trusted);
        assert!(other.resume(&saved).await.is_err());
        let outcome = if is_stored {
            RecordOutcome::Appended(Position(1))
        } else {
            RecordOutcome::NotAppended
        };
        cluster.forget();
        let invented = SavedAppend {
            first: BATCH_RECORDS_MAX,
            ..saved.clone()
        };
        assert!(log.resume(&invented).await.is_err());
        assert_eq!(cluster.seen("q", "take tokens"), 0);
        assert_eq!(log.resume(&saved).await.unwrap(), [(0, outcome)]);
        cluster.next_term().await;
        assert_eq!(other.resume(&saved).await.unwrap(), [(0, outcome)]);
    }
}

/// VOUCH-5. Regression: each attempt left a hole.
#[tokio::test(start_paused = true)]
async fn a_writer_that_is_refused_the_reserve_takes_no_more_tokens() {
    let cluster = Cluster::new(1, 2, 1);
    let log = cluster.client(Role::Writer).with_space(SpaceClass::Reserve);
    cluster.in_reserve("u-00");
    log.append("a").await.unwrap_err();
    let end = log.end().await.unwrap().counter;

    log.append("b").await.unwrap_err();

    assert_eq!(log.end().await.unwrap().counter, end);
}
