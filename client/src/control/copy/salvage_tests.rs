//! Commands and terms that give up data take the copies of all units that answer (SALVAGE-2).

use std::time::Duration;

use milonga_wire::{LayoutRequest, Position, Request, Role, Span, StreamId};

use crate::control::ChangeRequest;
use crate::control::copy::heal::heal;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::apply_request;
use crate::control::request::tests::{address, dead, done, evict, fill_up, refused};
use crate::log::Log;
use crate::testing::{Cluster, Fault};
use crate::verify::{VerifyOptions, verify};

/// A chain of two with ten records.
async fn filled(cluster: Cluster) -> (Cluster, Log) {
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    (cluster, log)
}

/// `last` gets the new neighbour `s-0`, and dies before that has copied anything. All other units
/// answer again. Returns the positions that only `last` is listed for.
async fn lose_last_copy(cluster: &Cluster, log: &Log, last: &str) -> Span {
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "copy").then_some(Fault::Down)
    });
    let unit = address(&cluster.add_unit("s-0"));
    done(log, ChangeRequest::AddUnit { chain: 0, unit }).await;
    let unreachable = Span::new(Position::FIRST, cluster.layout().open_segment().start);
    dead(cluster, last);
    log.append("later").await.unwrap();

    cluster.heal();
    dead(cluster, last);
    assert!(cluster.layout().segments[0].chains[0].unreachable);
    unreachable
}

/// The payloads of all records, once the replicas are healed and found to agree.
async fn payloads(log: &Log) -> Vec<Vec<u8>> {
    heal(log, "a test").await.unwrap();
    let options = VerifyOptions::default();
    let verified = verify(log, &options, &|_, _| {}).await.unwrap();
    assert_eq!(verified.violations_total, 0);

    let all = Span::new(Position::FIRST, Position(u64::MAX));
    let entries = log.read_range(all).await.unwrap();
    let payloads = entries.iter().filter_map(|entry| entry.payload());
    payloads.map(|payload| payload.to_vec()).collect()
}

/// The ten records of [`filled`], and `more`.
fn ten_and(more: &[&str]) -> Vec<Vec<u8>> {
    let more = more.iter().map(|text| text.as_bytes().to_vec());
    (0..10).map(|number| vec![number]).chain(more).collect()
}

#[tokio::test(start_paused = true)]
async fn records_that_only_a_removed_unit_has_outlast_each_way_to_give_them_up() {
    for is_parallel in [false, true] {
        for is_forced in [false, true] {
            let (cluster, log) = filled(if is_parallel {
                Cluster::parallel(2)
            } else {
                Cluster::new(1, 2, 4)
            })
            .await;
            dead(&cluster, "u-01");
            log.append("only on the last copy").await.unwrap();
            let unreachable = lose_last_copy(&cluster, &log, "u-00").await;

            let request = if is_forced {
                evict("u-00", true)
            } else {
                ChangeRequest::DeclareLost(unreachable)
            };
            done(&log, request).await;

            assert_eq!(payloads(&log).await, ten_and(&["later"]));
        }
    }
}

/// H7: the removed head has a record at a position that the next term has issued again.
#[tokio::test(start_paused = true)]
async fn a_record_at_a_position_that_was_issued_again_is_not_taken() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    dead(&cluster, "u-01");
    let writer = cluster.client(Role::Trusted);
    let hurried = writer.with_deadline(Duration::from_millis(100));
    hurried.append("on the head only").await.unwrap_err();
    cluster.heal();
    cluster.restart_sequencer("q-0");
    dead(&cluster, "u-00");
    assert_eq!(log.append("again").await.unwrap(), Position(10));
    let unreachable = lose_last_copy(&cluster, &log, "u-01").await;

    done(&log, ChangeRequest::DeclareLost(unreachable)).await;

    assert_eq!(payloads(&log).await, ten_and(&["later"]));
}

/// C1: the log had junk at its first position, and has the record at a later one.
#[tokio::test(start_paused = true)]
async fn a_record_that_its_writer_appended_again_is_not_taken() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    let unit = address(&cluster.add_unit("s-0"));
    done(&log, ChangeRequest::AddSpare { unit }).await;
    // The head stores the next write, and is not heard of again. Its successor copies nothing.
    let mut has_written = false;
    cluster.rule(move |server, request| match (server, request.verb()) {
        ("u-00", _) if has_written => Some(Fault::Down),
        ("u-00", "write") => {
            has_written = true;
            Some(Fault::LoseReply)
        }
        ("s-0", "copy") => Some(Fault::Down),
        _ => None,
    });
    assert_eq!(log.append("once").await.unwrap(), Position(11));
    assert!(cluster.slot("u-00", 10).is_some());
    dead(&cluster, "u-01");
    log.append("later").await.unwrap();
    cluster.heal();
    dead(&cluster, "u-01");

    let lost = Span::new(Position::FIRST, Position(11));
    done(&log, ChangeRequest::DeclareLost(lost)).await;

    assert_eq!(payloads(&log).await, ten_and(&["once", "later"]));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_is_replaced_by_the_copy_of_a_removed_unit() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    dead(&cluster, "u-01");
    log.append("later").await.unwrap();
    cluster.heal();
    cluster.damage("u-00", 5);

    done(&log, ChangeRequest::DeclareLost(Span::one(Position(5)))).await;

    assert_eq!(payloads(&log).await, ten_and(&["later"]));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_given_up_while_a_unit_answers_and_cannot_be_read() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    dead(&cluster, "u-01");
    log.append("only on the last copy").await.unwrap();
    let unreachable = lose_last_copy(&cluster, &log, "u-00").await;
    cluster.rule(|server, request| {
        (server == "u-01" && request.verb() == "read").then_some(Fault::Down)
    });

    let request = ChangeRequest::DeclareLost(unreachable);
    let error = apply_request(&log, &request, "a test").await.unwrap_err();

    assert!(error.to_string().contains("u-01"), "{error}");
    assert_eq!(cluster.layout().lost, []);
}

#[tokio::test(start_paused = true)]
async fn the_units_that_replace_a_whole_chain_take_the_records_of_a_removed_one() {
    for (chains, is_single) in [(1, false), (2, false), (2, true)] {
        let (cluster, log) = filled(Cluster::new(chains, 2, 4)).await;
        dead(&cluster, "u-01");
        reconfigure(&log, "a test", None).await.unwrap();
        cluster.heal();
        dead(&cluster, "u-00");
        let instead = ["s-0", "s-1"].map(|name| address(&cluster.add_unit(name)));

        let request = if is_single {
            let [new, _] = instead;
            ChangeRequest::Replace {
                old: "u-00".to_owned(),
                new,
                force: true,
            }
        } else {
            ChangeRequest::LoseChains {
                chains: vec![0],
                instead: instead.into(),
            }
        };
        done(&log, request).await;

        log.append("later").await.unwrap();
        assert_eq!(payloads(&log).await, ten_and(&["later"]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_unit_that_answers_is_not_forced_out_with_the_last_copies_of_new_records() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    cluster.restart_unit("u-01");
    cluster.lose_sync("u-01");
    cluster.lose("u-01", [8, 9]);

    let error = refused(&log, evict("u-00", true)).await.to_string();

    assert!(error.contains("u-00 answers, and has records"), "{error}");
    assert_eq!(cluster.layout().lost, []);
}

/// SALVAGE-2. The first command copies the records, and ends before its term.
#[tokio::test(start_paused = true)]
async fn a_request_that_ends_after_its_copies_loses_nothing_and_works_with_another_unit() {
    let (cluster, log) = filled(Cluster::new(1, 2, 4)).await;
    dead(&cluster, "u-01");
    reconfigure(&log, "a test", None).await.unwrap();
    cluster.heal();
    dead(&cluster, "u-00");
    cluster.rule(|_, request| {
        let is_prepare = matches!(request, Request::Layout(LayoutRequest::Prepare { .. }));
        is_prepare.then_some(Fault::Down)
    });
    let [first, second] = ["s-0", "s-1"].map(|name| ChangeRequest::LoseChains {
        chains: vec![0],
        instead: vec![address(&cluster.add_unit(name))],
    });

    apply_request(&log, &first, "a test").await.unwrap_err();

    assert!(cluster.slot("s-0", 9).is_some());
    assert_eq!(cluster.layout().lost, []);
    cluster.heal();
    dead(&cluster, "u-00");
    let repeated = refused(&log, first).await.to_string();
    assert!(repeated.contains("give it a new directory"), "{repeated}");
    done(&log, second).await;
    assert_eq!(payloads(&log).await, ten_and(&[]));
}

const STREAM: StreamId = StreamId([7; 16]);

/// `u-01` is removed with eleven records, of which the last begins [`STREAM`]. `u-00` then loses
/// the positions 9 and 10, and a term finds that. No caretaker runs.
async fn with_sought_records(cluster: Cluster) -> (Cluster, Log) {
    cluster.lose_progress_reports();
    let (cluster, log) = filled(cluster).await;
    let log = log.with_options(log.options().clone().with_maintain(false));
    log.append_to("first", &[STREAM]).await.unwrap();
    dead(&cluster, "u-01");
    reconfigure(&log, "a test", None).await.unwrap();
    cluster.heal();
    cluster.restart_unit("u-00");
    cluster.lose_sync("u-00");
    cluster.lose("u-00", [9, 10]);
    reconfigure(&log, "a test", None).await.unwrap();
    (cluster, log)
}

/// P14. The stream grows while its first record is sought, and must not forget that one.
#[tokio::test(start_paused = true)]
async fn records_that_all_listed_units_have_lost_are_taken_from_a_removed_one() {
    for cluster in [Cluster::new(1, 2, 4), Cluster::parallel(2)] {
        let (cluster, log) = with_sought_records(cluster).await;
        let second = log.append_to("second", &[STREAM]).await.unwrap();
        let hurried = log.with_deadline(Duration::from_secs(1));
        let _ = hurried.read(Position(9)).await;

        restore_replication(&log).await;

        let layout = cluster.layout();
        assert_eq!((layout.lost, layout.found_lost), (vec![], vec![]));
        assert_eq!(payloads(&log).await, ten_and(&["first", "second"]));
        let all = Span::new(Position::FIRST, second.next());
        let stream = log.read_stream(STREAM, all, None).await.unwrap();
        let positions: Vec<_> = stream.iter().map(|entry| entry.position).collect();
        assert_eq!(positions, [Position(10), second]);
    }
}

/// P14. Another term comes between the finding and the search.
#[tokio::test(start_paused = true)]
async fn only_sought_records_that_no_answering_unit_has_are_given_up() {
    for (answers, first_lost) in [(true, 10), (false, 9)] {
        let (cluster, log) = with_sought_records(Cluster::new(1, 2, 4)).await;
        cluster.lose("u-01", [10]);
        if !answers {
            dead(&cluster, "u-01");
        }
        done(&log, ChangeRequest::StripeWidth(8)).await;
        assert_eq!(cluster.layout().lost, []);

        log.control().heal("a test").await.unwrap();

        let lost = [Span::new(Position(first_lost), Position(11))];
        assert_eq!(cluster.layout().lost, lost);
        assert_eq!(cluster.layout().found_lost, lost);
        assert_eq!(payloads(&log).await.len() as u64, first_lost);
    }
}
