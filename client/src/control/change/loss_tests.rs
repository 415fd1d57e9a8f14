//! Chains that have no units left: data that only they held is declared lost on request, and the
//! log continues.

use std::time::Duration;

use futures_util::future::join_all;
use milonga_wire::{Position, Request, Role, SequencerRequest, ServerEntry, Span, UnitRequest};

use crate::control::copy::heal::{gaps, heal};
use crate::control::copy::repair::repair;
use crate::control::copy::returns::return_removed_now;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::apply_request;
use crate::control::request::apply::renumber_chains;
use crate::control::request::tests::{
    address, dead, done, evict, fill_up, maintain_for_a_while, open, refused,
};
use crate::control::*;
use crate::log::Log;
use crate::read::entry::EntryKind;
use crate::testing::{Cluster, Fault, Slot, rebuild};
use crate::verify::{VerifyOptions, verify};

/// P7; H32: its units cannot be given up one by one, since each may hold what the others do not. An
/// admin can give up all at once.
#[tokio::test(start_paused = true)]
async fn a_chain_that_lost_all_units_is_given_up_as_a_whole() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 16).await;
    for unit in ["u-10", "u-11"] {
        dead(&cluster, unit);
    }
    let error = refused(&log, evict("u-10", true)).await.to_string();
    assert!(
        error.contains("u-11 back") && error.contains("remove chain"),
        "{error}"
    );
    let lose = |instead| ChangeRequest::LoseChains {
        chains: vec![1],
        instead,
    };
    // Some unit must answer for the lost positions.
    let error = refused(&log, lose(vec![])).await.to_string();
    assert!(error.contains("--instead"), "{error}");
    let new = address(&cluster.add_unit("s-0"));
    let decided = done(&log, lose(vec![new])).await;

    let layout = &decided.layout;
    assert_eq!(open(layout), [&["u-00", "u-01"][..], &["s-0"]]);
    let lost: Vec<(u64, u64)> = layout
        .lost
        .iter()
        .map(|lost| (lost.start.0, lost.end.0))
        .collect();
    assert_eq!(lost, [(4, 8), (12, 16)]);
    let next = log.append("on").await.unwrap();
    assert_eq!(next, Position(16));
    for position in 0..16 {
        let entry = log.read(Position(position)).await.unwrap();
        let is_lost = matches!(entry.kind, EntryKind::Junk { .. });
        assert_eq!(is_lost, position / 4 % 2 == 1, "{position}");
    }
}

pub(crate) fn beyond(end: u64, request: ChangeRequest) -> ChangeRequest {
    ChangeRequest::Beyond {
        end: Position(end),
        request: Box::new(request),
    }
}

/// P7; I1: if no sequencer knows the end, an admin names a safe one, so that positions that may
/// have been acknowledged are not issued again.
#[tokio::test(start_paused = true)]
async fn a_lost_chain_takes_no_position_with_it_that_is_issued_again() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 16).await;
    for unit in ["u-10", "u-11"] {
        dead(&cluster, unit);
    }
    cluster.restart_sequencer("q-0");
    let new = address(&cluster.add_unit("n-0"));
    let lose = ChangeRequest::LoseChains {
        chains: vec![1],
        instead: vec![new],
    };
    let error = refused(&log, lose.clone()).await.to_string();
    assert!(
        error.contains("beyond 12") && error.contains("--end"),
        "{error}"
    );
    let decided = done(&log, beyond(100, lose)).await;

    assert_eq!(decided.layout.open_segment().start, Position(100));
    assert!(
        decided
            .layout
            .lost
            .contains(&Span::new(Position(12), Position(16)))
    );
    assert_eq!(log.append("on").await.unwrap(), Position(100));
}

/// A change was made, but its answer was lost. The next chain has the removed one's number now, and
/// must stay.
#[tokio::test(start_paused = true)]
async fn a_repeated_removal_of_a_chain_removes_no_other() {
    let cluster = Cluster::new(3, 1, 4);
    let log = cluster.client(Role::Control);
    let request = ChangeRequest::RemoveChains { chains: vec![0] };
    let mut targets = None;
    let asked = renumber_chains(&request, &cluster.layout(), &mut targets);
    assert_eq!(asked, Some(request.clone()));
    let mut last = None;
    renumber_chains(
        &ChangeRequest::RemoveChains { chains: vec![2] },
        &cluster.layout(),
        &mut last,
    );
    done(&log, request.clone()).await;
    assert_eq!(
        renumber_chains(&request, &cluster.layout(), &mut targets),
        None
    );
    let now = renumber_chains(
        &ChangeRequest::RemoveChains { chains: vec![2] },
        &cluster.layout(),
        &mut last,
    );
    assert_eq!(now, Some(ChangeRequest::RemoveChains { chains: vec![1] }));
}

/// Regression: the same command, run again, removed the healthy chain that had got the number.
#[tokio::test(start_paused = true)]
async fn a_healthy_chain_is_not_given_up() {
    let cluster = Cluster::new(3, 1, 4);
    let log = cluster.client(Role::Admin);
    dead(&cluster, "u-00");
    let chains = vec![0];
    let instead = vec![];
    let lose = ChangeRequest::LoseChains { chains, instead };
    done(&log, lose.clone()).await;

    let error = refused(&log, lose).await.to_string();

    assert!(error.contains("renumbered"), "{error}");
}

/// P7: new units replace the only chain in the same term.
#[tokio::test(start_paused = true)]
async fn new_units_take_the_place_of_the_only_chain() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    for unit in ["u-00", "u-01"] {
        dead(&cluster, unit);
    }
    let lose = |instead| ChangeRequest::LoseChains {
        chains: vec![0],
        instead,
    };
    let error = refused(&log, lose(vec![])).await.to_string();
    assert!(error.contains("the last one"), "{error}");
    let new = ["s-0", "s-1"].map(|name| address(&cluster.add_unit(name)));
    let decided = done(&log, lose(new.to_vec())).await;

    assert_eq!(open(&decided.layout), [["s-0", "s-1"]]);
    assert_eq!(log.append("on").await.unwrap(), Position(10));
    let entry = log.read(Position(3)).await.unwrap();
    assert!(matches!(entry.kind, EntryKind::Junk { .. }), "{entry:?}");
}

/// P7; I1: if all entries were on the lost chain, the log only looks empty.
#[tokio::test(start_paused = true)]
async fn a_log_of_which_nothing_is_left_does_not_begin_again() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let new = address(&cluster.add_unit("s-0"));
    let lose = ChangeRequest::LoseChains {
        chains: vec![0],
        instead: vec![new],
    };
    let error = refused(&log, beyond(100, lose.clone())).await.to_string();
    assert!(error.contains("ends at 10"), "{error}");
    for unit in ["u-00", "u-01"] {
        dead(&cluster, unit);
    }
    cluster.restart_sequencer("q-0");
    let error = refused(&log, lose.clone()).await.to_string();
    assert!(
        error.contains("beyond 0") && error.contains("--end"),
        "{error}"
    );
    let error = refused(&log, beyond(u64::MAX, lose.clone())).await;
    assert!(error.to_string().contains("name a lower one"), "{error}");
    done(&log, beyond(100, lose)).await;
    assert_eq!(log.append("on").await.unwrap(), Position(100));
}

/// A removed unit may hold what was lost, so it is not emptied until that is trimmed.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_not_emptied_before_lost_positions_are_trimmed() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 4).await;
    dead(&cluster, "u-01");
    fill_up(&log, 12).await;
    for unit in ["u-01", "u-10", "u-11"] {
        dead(&cluster, unit);
    }
    let lose = ChangeRequest::LoseChains {
        chains: vec![1],
        instead: vec![address(&cluster.add_unit("n-0"))],
    };
    done(&log, lose).await;
    cluster.heal();
    let removed = || -> Vec<String> {
        let layout = cluster.layout();
        layout
            .removed
            .iter()
            .map(|unit| unit.name.to_string())
            .collect()
    };
    maintain_for_a_while(&log).await;
    assert!(removed().contains(&"u-01".to_owned()), "{:?}", removed());
    assert!(cluster.slot("u-01", 3).is_some());

    log.trim(Position(16)).await.unwrap();
    restore_replication(&log).await;
    assert_eq!(removed(), Vec::<String>::new());
    let layout = cluster.layout();
    assert!(
        open(&layout).iter().all(|chain| chain.len() == 2),
        "{layout:?}"
    );
    // Others may have taken its place in the chain.
    let mut listed = layout.units.iter().chain(&layout.spares);
    assert!(
        listed.any(|unit| unit.name.as_str() == "u-01"),
        "{layout:?}"
    );
}

/// P7: a sequencer that was listed and never bootstrapped knows that nothing was issued since.
#[tokio::test(start_paused = true)]
async fn a_term_that_never_began_hides_no_end() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let lose = |unit: &str| ChangeRequest::LoseChains {
        chains: vec![0],
        instead: vec![address(&cluster.add_unit(unit))],
    };
    for unit in ["u-00", "u-01"] {
        dead(&cluster, unit);
    }
    cluster.restart_sequencer("q-0");
    cluster.rule(|_, request| {
        let is_bootstrap = matches!(request, Request::Sequencer(SequencerRequest::Bootstrap(_)));
        is_bootstrap.then_some(Fault::Down)
    });
    let request = beyond(100, lose("s-0"));
    apply_request(&log, &request, "a test").await.unwrap_err();
    assert_eq!(cluster.layout().open_segment().start, Position(100));

    cluster.heal();
    for unit in ["u-00", "u-01", "s-0"] {
        dead(&cluster, unit);
    }
    done(&log, lose("s-1")).await;
    assert_eq!(log.append("on").await.unwrap(), Position(100));
}

/// P7; I1: if two admins name different ends, none hears that new positions begin where they do
/// not.
#[tokio::test(start_paused = true)]
async fn a_lower_end_of_another_admin_is_not_reported_as_success() {
    let mut refused = 0;
    // Either of them may come first.
    for ends in [[100, 1_000], [1_000, 100]] {
        let cluster = Cluster::new(2, 1, 4);
        let admins = ends.map(|end| (cluster.client(Role::Admin), end));
        fill_up(&admins[0].0, 12).await;
        dead(&cluster, "u-10");
        cluster.restart_sequencer("q-0");
        let new = address(&cluster.add_unit("n-0"));
        let asked = admins.map(|(log, end)| {
            let lose = ChangeRequest::LoseChains {
                chains: vec![1],
                instead: vec![new.clone()],
            };
            async move { (end, apply_request(&log, &beyond(end, lose), "a test").await) }
        });
        for (end, done) in join_all(asked).await {
            match done {
                Ok(decided) => assert!(decided.layout.open_segment().start >= Position(end)),
                Err(error) => {
                    let error = error.to_string();
                    assert!(error.contains("a concurrent change"), "{error}");
                    refused += 1;
                }
            }
        }
    }
    assert_eq!(refused, 1);
}

/// P7: several chains without units are given up together.
#[tokio::test(start_paused = true)]
async fn several_chains_are_given_up_at_once() {
    let cluster = Cluster::new(3, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 24).await;
    for name in ["n-0", "n-1"] {
        let unit = address(&cluster.add_unit(name));
        done(&log, ChangeRequest::AddSpare { unit }).await;
    }
    for unit in ["u-00", "u-20"] {
        dead(&cluster, unit);
    }
    // Spares replace them: each counts once among the units that can take over lost positions.
    let lose = |chains| ChangeRequest::LoseChains {
        chains,
        instead: vec!["n-0".to_owned(), "n-1".to_owned()],
    };
    let error = refused(&log, lose(vec![0])).await.to_string();
    assert!(
        error.contains("bring back u-20") && error.contains("N,M"),
        "{error}"
    );
    done(&log, lose(vec![0, 2])).await;
    assert_eq!(open(&cluster.layout()), [&["u-10"][..], &["n-0", "n-1"]]);
    assert_eq!(log.append("on").await.unwrap(), Position(24));
    let entry = log.read(Position(0)).await.unwrap();
    assert!(matches!(entry.kind, EntryKind::Junk { .. }), "{entry:?}");
}

/// If every acknowledged record is there, no end is needed, and none is accepted.
#[tokio::test(start_paused = true)]
async fn no_end_is_named_where_nothing_is_given_up() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    cluster.restart_sequencer("q-0");
    let error = refused(&log, beyond(100, evict("u-01", true))).await;
    assert!(error.to_string().contains("leave out `--end`"), "{error}");
    done(&log, evict("u-01", true)).await;
    assert_eq!(log.append("on").await.unwrap(), Position(10));
}

/// 6.3, H54: the whole cluster was stopped, and two of three units are lost. The remaining one
/// cannot prove that it has everything, so an admin says that the others are not waited for.
#[tokio::test(start_paused = true)]
async fn the_only_survivor_of_a_full_restart_continues_if_an_admin_forces_it() {
    let cluster = Cluster::new(1, 3, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    for unit in ["u-00", "u-01", "u-02"] {
        cluster.restart_unit(unit);
    }
    cluster.restart_sequencer("q-0");
    dead(&cluster, "u-01");
    dead(&cluster, "u-02");
    let error = refused(&log, evict("u-01", true)).await.to_string();
    assert!(error.contains("u-02 back"), "{error}");

    let decided = done(&log, beyond(100, evict("u-01,u-02", true))).await;

    assert_eq!(open(&decided.layout), [["u-00"]]);
    for position in 0..10 {
        let entry = log.read(Position(position)).await.unwrap();
        assert!(entry.payload().is_some(), "{position}");
    }
    done(&log, ChangeRequest::MinReplicas(1)).await;
    assert_eq!(log.append("on").await.unwrap(), Position(100));
}

/// Restarts a chain of two with `count` records. Each unit has lost some positions, and says so.
async fn restarted_without(count: u8, lost: [&[u64]; 2]) -> (Cluster, Log) {
    let cluster = Cluster::new(1, 2, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, count).await;
    for (unit, lost) in cluster.layout().units.iter().zip(lost) {
        let batch = 10;
        let end = Position(count.into());
        let name = unit.name.as_str();
        let unit = unit.identity;
        let progress = milonga_wire::UnitProgress { unit, batch, end };
        log.report(milonga_wire::HealthReport::Progress(progress))
            .await;
        cluster.restart_unit(name);
        cluster.lose_sync(name);
        cluster.lose(name, lost.iter().copied());
    }
    (cluster, log)
}

/// Regression: everything from the first gap on was reported as lost, even if no record was.
#[tokio::test(start_paused = true)]
async fn only_positions_that_all_units_lack_are_found_lost() {
    let span = |start, end| Span::new(Position(start), Position(end));
    let cases: [([&[u64]; 2], Vec<Span>); 2] = [
        ([&[1, 2], &[4, 9]], vec![]),
        ([&[1, 2, 8, 9], &[2, 3, 9]], vec![span(2, 3), span(9, 10)]),
    ];
    for (lost, expected) in cases {
        let (cluster, log) = restarted_without(10, lost).await;

        reconfigure(&log, "a test", None).await.unwrap();

        assert_eq!(cluster.layout().lost, expected);
        assert_eq!(cluster.layout().found_lost, expected);
    }
}

/// Restarts `unit` without the positions `lost`, and begins a term in which nothing is copied.
async fn restart_before_any_copy(cluster: &Cluster, log: &Log, unit: &str, lost: &[u64]) {
    cluster.rule(|_, request| {
        let is_search = matches!(request, Request::Unit(UnitRequest::Watermark { .. }));
        is_search.then_some(Fault::Down)
    });
    cluster.restart_unit(unit);
    if !lost.is_empty() {
        cluster.lose_sync(unit);
    }
    cluster.lose(unit, lost.iter().copied());
    reconfigure(log, "a test", None).await.unwrap();
}

/// Regression: they became junk without a report. The layout servers know no progress here.
#[tokio::test(start_paused = true)]
async fn records_that_the_units_lose_in_separate_restarts_are_found_lost() {
    let cluster = Cluster::new(1, 2, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;

    restart_before_any_copy(&cluster, &log, "u-00", &[2, 3, 5]).await;
    assert_eq!(cluster.layout().lost, []);
    restart_before_any_copy(&cluster, &log, "u-01", &[3, 4]).await;

    assert_eq!(cluster.layout().found_lost, [Span::one(Position(3))]);
    assert_eq!(log.append("on").await.unwrap(), Position(10));
}

/// A hole is no loss while no unit reports one, or while a unit knows that it is a hole.
#[tokio::test(start_paused = true)]
async fn holes_that_outlast_a_term_are_not_found_lost() {
    let restarts: [[(&str, &[u64]); 2]; 2] = [
        [("u-00", &[]), ("u-01", &[])],
        [("u-00", &[]), ("u-00", &[5])],
    ];
    for restarts in restarts {
        let cluster = Cluster::new(1, 2, 4);
        let log = cluster.client(Role::Admin);
        fill_up(&log, 10).await;
        for unit in ["u-00", "u-01"] {
            cluster.put(unit, 3, None);
        }

        for (unit, lost) in restarts {
            restart_before_any_copy(&cluster, &log, unit, lost).await;
        }

        assert_eq!(cluster.slot("u-01", 3), None);
        assert_eq!(cluster.layout().lost, []);
    }
}

/// A unit repeats its report if the term that listed it was never announced.
#[tokio::test(start_paused = true)]
async fn a_repeated_report_of_one_unit_makes_no_hole_a_loss() {
    let cluster = Cluster::new(1, 2, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    cluster.put("u-01", 3, None);
    cluster.restart_unit("u-01");
    restart_before_any_copy(&cluster, &log, "u-00", &[3]).await;
    cluster.lose_sync("u-00");

    rebuild(&log, "a test").await.unwrap();

    assert_eq!(cluster.layout().lost, []);
}

/// Regression: everything behind the first answer of a unit counted as missing there.
#[tokio::test(start_paused = true)]
async fn a_record_behind_many_gaps_of_a_unit_is_not_found_lost() {
    let cluster = Cluster::new(1, 2, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    let records = vec![bytes::Bytes::from("x"); 5_000];
    log.append_batch(&records, &[]).await.unwrap();
    let many: Vec<u64> = (0..4_500).collect();

    restart_before_any_copy(&cluster, &log, "u-00", &many).await;
    restart_before_any_copy(&cluster, &log, "u-01", &[4_900]).await;

    assert_eq!(cluster.layout().lost, []);
}

/// Regression: a unit that missed one question counted as having lost everything.
#[tokio::test(start_paused = true)]
async fn no_loss_is_declared_without_the_answer_of_every_unit() {
    let (cluster, log) = restarted_without(10, [&[1], &[4]]).await;
    cluster.rule(|_, request| {
        let is_question = matches!(request, Request::Unit(UnitRequest::Lacking { .. }));
        is_question.then_some(Fault::Down)
    });
    reconfigure(&log, "a test", None).await.unwrap_err();

    cluster.heal();
    reconfigure(&log, "a test", None).await.unwrap();

    assert_eq!(cluster.layout().lost, []);
}

/// A layout has room for few lost spans, and a term that needs more could never begin.
#[tokio::test(start_paused = true)]
async fn many_lost_spans_are_covered_by_one() {
    let lost: Vec<u64> = (0..70).map(|number| 2 * number).collect();
    let (cluster, log) = restarted_without(150, [&lost, &lost]).await;

    reconfigure(&log, "a test", None).await.unwrap();

    let all = Span::new(Position::FIRST, Position(150));
    assert_eq!(cluster.layout().lost, [all]);
    assert!(log.read(Position(1)).await.unwrap().payload().is_some());
}

/// Regression: the trim that `cluster status` advises failed until a repair had written the junk.
#[tokio::test(start_paused = true)]
async fn a_trim_passes_lost_positions_that_no_client_has_filled() {
    let (cluster, log) = restarted_without(10, [&[2], &[2]]).await;
    reconfigure(&log, "a test", None).await.unwrap();
    log.pause(Duration::from_secs(1)).await;
    for unit in ["u-00", "u-01"] {
        cluster.put(unit, 2, None);
    }

    let trimmer = cluster.client(Role::Control);
    assert_eq!(trimmer.trim(Position(5)).await.unwrap(), Position(5));
}

/// Regression: the last dead unit of a removed and trimmed chain could not leave without a spare.
#[tokio::test(start_paused = true)]
async fn a_trimmed_chain_is_given_up_without_a_spare() {
    let cluster = Cluster::new(2, 1, 1);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let remove = ChangeRequest::RemoveChains { chains: vec![1] };
    apply_request(&log, &remove, "a test").await.unwrap();
    log.trim(Position(10)).await.unwrap();
    dead(&cluster, "u-10");

    let unit = "u-10".to_owned();
    let force = true;
    let evict = ChangeRequest::Evict { unit, force };
    apply_request(&log, &evict, "a test").await.unwrap();

    assert_eq!(cluster.layout().units.len(), 1);
    assert_eq!(cluster.layout().lost, []);
}

/// A chain of one with 12 records, and a new unit whose copy of them has reached position 8.
async fn with_unfinished_copy() -> (Cluster, Log) {
    let cluster = Cluster::new(1, 1, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, 12).await;
    add_unfinished_copy(&cluster, &log).await;
    (cluster, log)
}

async fn add_unfinished_copy(cluster: &Cluster, log: &Log) {
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "copy").then_some(Fault::Down)
    });
    let unit = address(&cluster.add_unit("s-0"));
    done(log, ChangeRequest::AddUnit { chain: 0, unit }).await;
    done(log, ChangeRequest::Replicas(2)).await;
    for at in 0..8 {
        // The junk of a declared loss is left out.
        if let record @ Some(Slot::Data(..)) = cluster.slot("u-00", at) {
            cluster.write("s-0", at, record).await;
        }
    }
}

/// Restarts `u-00` without the positions from 3 on.
fn lose_most(cluster: &Cluster) {
    cluster.restart_unit("u-00");
    cluster.lose_sync("u-00");
    cluster.lose("u-00", 3..12);
}

/// The positions below 12 that read as records once both units are listed for all, and agree.
async fn records_after_healing(cluster: &Cluster, log: &Log) -> Vec<u64> {
    cluster.heal();
    repair(log, &"u-00".parse().unwrap()).await.unwrap();
    restore_replication(log).await;
    assert_eq!(gaps(&cluster.layout()), []);
    let options = VerifyOptions::default();
    let verified = verify(log, &options, &|_, _| {}).await.unwrap();
    assert_eq!(verified.violations_total, 0);
    let records = log
        .read_range(Span::new(Position::FIRST, Position(12)))
        .await
        .unwrap()
        .into_iter()
        .filter(|entry| entry.payload().is_some());
    records.map(|entry| entry.position.0).collect()
}

/// P6, H61. Regression: one unit got junk and the other kept the record.
#[tokio::test(start_paused = true)]
async fn a_record_that_is_declared_lost_is_recovered_from_an_unfinished_copy() {
    let (cluster, log) = with_unfinished_copy().await;
    (6..10).for_each(|position| cluster.damage("u-00", position));

    let lost = Span::new(Position(6), Position(10));
    done(&log, ChangeRequest::DeclareLost(lost)).await;

    let records = records_after_healing(&cluster, &log).await;
    assert_eq!(records, [0, 1, 2, 3, 4, 5, 6, 7, 10, 11]);
}

/// P6, H61. Regression: all were declared lost.
#[tokio::test(start_paused = true)]
async fn records_that_an_unfinished_copy_holds_are_not_found_lost() {
    let (cluster, log) = with_unfinished_copy().await;
    lose_most(&cluster);

    reconfigure(&log, "a test", None).await.unwrap();

    assert_eq!(
        cluster.layout().lost,
        [Span::new(Position(8), Position(12))]
    );
    let records = records_after_healing(&cluster, &log).await;
    assert_eq!(records, [0, 1, 2, 3, 4, 5, 6, 7]);
}

/// P6, H61. Regression: the copy counted up to the hole only, and replicas differed above it.
#[tokio::test(start_paused = true)]
async fn an_unfinished_copy_counts_above_a_hole() {
    let (cluster, log) = with_unfinished_copy().await;
    cluster.put("s-0", 5, None);
    lose_most(&cluster);

    reconfigure(&log, "a test", None).await.unwrap();

    let records = records_after_healing(&cluster, &log).await;
    assert_eq!(records, [0, 1, 2, 3, 4, 6, 7]);
}

/// P6, H61. Regression: copies were looked for only if the list of lost spans grew.
#[tokio::test(start_paused = true)]
async fn an_unfinished_copy_counts_in_a_span_that_was_declared_lost_before() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 12).await;
    let all = Span::new(Position::FIRST, Position(12));
    done(&log, ChangeRequest::DeclareLost(all)).await;
    add_unfinished_copy(&cluster, &log).await;
    lose_most(&cluster);

    reconfigure(&log, "a test", None).await.unwrap();

    let records = records_after_healing(&cluster, &log).await;
    assert_eq!(records, [0, 1, 2, 3, 4, 5, 6, 7]);
}

/// P6, H61. Regression: no answer counted as no copy.
#[tokio::test(start_paused = true)]
async fn nothing_is_given_up_while_a_sealed_unit_does_not_say_what_it_has_copied() {
    let (cluster, log) = with_unfinished_copy().await;
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "watermark").then_some(Fault::Down)
    });

    let request = ChangeRequest::DeclareLost(Span::new(Position(6), Position(10)));
    let error = apply_request(&log, &request, "a test").await.unwrap_err();

    assert!(error.to_string().contains("s-0"), "{error}");
    assert_eq!(cluster.layout().lost, []);
}

/// P6, H61. Regression: its copy was completed later, and positions that had been read as junk were
/// records again.
#[tokio::test(start_paused = true)]
async fn a_spare_that_is_silent_while_positions_are_given_up_is_removed() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 12).await;
    // It stays blank, like a spare of a new cluster.
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "seal").then_some(Fault::Down)
    });
    for name in ["s-0", "s-1"] {
        let unit = address(&cluster.add_unit(name));
        done(&log, ChangeRequest::AddSpare { unit }).await;
    }
    dead(&cluster, "s-0");
    reconfigure(&log, "a test", None).await.unwrap();
    assert_eq!(cluster.layout().spares.len(), 2);

    let lost = Span::new(Position(6), Position(10));
    done(&log, ChangeRequest::DeclareLost(lost)).await;

    let names = |units: &[ServerEntry]| -> Vec<String> {
        units.iter().map(|it| it.name.to_string()).collect()
    };
    assert_eq!(names(&cluster.layout().spares), ["s-1"]);
    assert_eq!(names(&cluster.layout().removed), ["s-0"]);
    // It has no copy, so it need not wait for a trim.
    cluster.heal();
    assert!(return_removed_now(&log).await);
    assert_eq!(cluster.layout().spares.len(), 2);
}

/// H61: an interrupted copy may have gaps.
#[tokio::test(start_paused = true)]
async fn a_copy_that_differs_in_a_lost_span_is_not_listed() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 12).await;
    let record = cluster.slot("u-00", 6);
    cluster.damage("u-00", 6);
    done(&log, ChangeRequest::DeclareLost(Span::one(Position(6)))).await;
    repair(&log, &"u-00".parse().unwrap()).await.unwrap();
    add_unfinished_copy(&cluster, &log).await;
    cluster.put("s-0", 6, record);
    cluster.heal();

    let error = heal(&log, "a test").await.unwrap_err().to_string();

    assert!(error.contains("position 6 differs"), "{error}");
    let layout = cluster.layout();
    assert_eq!(layout.segment_of(Position(6)).chains[0].units.len(), 1);
}

/// P6, H61: the hole has more stripes than a query may have spans.
#[tokio::test(start_paused = true)]
async fn an_unfinished_copy_counts_above_a_long_hole() {
    let cluster = Cluster::new(1, 1, 1);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 8).await;
    cluster.burn(5_000, &[]);
    let far = log.append("far").await.unwrap();
    add_unfinished_copy(&cluster, &log).await;
    cluster
        .write("s-0", far.0, cluster.slot("u-00", far.0))
        .await;
    cluster.damage("u-00", far.0);

    let all = Span::new(Position::FIRST, far.next());
    done(&log, ChangeRequest::DeclareLost(all)).await;

    let layout = cluster.layout();
    assert_eq!(layout.segment_of(far).chains[0].units.len(), 2);
}

/// P6, H61. Regression: the unit refused a query for so many positions, and counted as silent.
#[tokio::test(start_paused = true)]
async fn a_loss_is_declared_while_a_copy_lacks_many_wide_stripes() {
    let cluster = Cluster::new(1, 1, 256);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 8).await;
    for _ in 0..5 {
        cluster.burn(14_000, &[]);
    }
    let far = log.append("far").await.unwrap();
    add_unfinished_copy(&cluster, &log).await;
    let record = cluster.slot("u-00", far.0);
    cluster.write("s-0", far.0, record).await;
    cluster.damage("u-00", far.0);

    let all = Span::new(Position::FIRST, far.next());
    done(&log, ChangeRequest::DeclareLost(all)).await;

    let layout = cluster.layout();
    assert_eq!(layout.segment_of(far).chains[0].units.len(), 2);
}

/// Regression: each attempt read all lost spans, also those that were trimmed or not copied yet.
#[tokio::test(start_paused = true)]
async fn healing_reads_no_trimmed_part_of_a_lost_span() {
    let cluster = Cluster::new(1, 1, 1_024);
    let log = cluster.client(Role::Admin);
    for _ in 0..5 {
        cluster.burn(10_000, &[]);
    }
    let kept = log.append("kept").await.unwrap();
    let all = Span::new(Position::FIRST, kept.next());
    done(&log, ChangeRequest::DeclareLost(all)).await;
    log.trim(kept).await.unwrap();
    add_unfinished_copy(&cluster, &log).await;
    cluster.heal();
    cluster.forget();

    heal(&log, "a test").await.unwrap();

    assert_eq!(gaps(&cluster.layout()), []);
    assert_eq!(cluster.seen("u-00", "read"), 1);
}

/// Positions that a term skips after the loss of a busy chain, in this test.
const SKIPPED: u64 = 2_000;

/// A chain of one has lost its last record, after it had reported progress up to [`SKIPPED`]. The
/// term that declares this is in effect, and no position is filled yet.
async fn with_skipped_positions() -> (Cluster, Log) {
    let cluster = Cluster::new(1, 1, 256);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, 3).await;
    let unit = cluster.layout().units[0].identity;
    let batch = 10;
    let end = Position(SKIPPED);
    let progress = milonga_wire::UnitProgress { unit, batch, end };
    log.report(milonga_wire::HealthReport::Progress(progress))
        .await;
    cluster.restart_unit("u-00");
    cluster.lose_sync("u-00");
    cluster.put("u-00", 2, None);
    cluster.rule(|_, request| {
        matches!(request, Request::Unit(UnitRequest::Fill(_))).then_some(Fault::LoseRequest)
    });
    reconfigure(&log, "a test", None).await.unwrap();
    log.pause(Duration::from_secs(60)).await;
    assert_eq!(cluster.layout().lost, [Span::new(Position(2), end)]);
    cluster.heal();
    cluster.forget();
    (cluster, log)
}

/// Regression: 256 positions took one sync of each unit, and there can be tens of millions.
#[tokio::test(start_paused = true)]
async fn a_new_term_fills_skipped_positions_in_long_steps() {
    let (cluster, log) = with_skipped_positions().await;

    change::finish::recover_closed(&log, &cluster.layout()).await;

    assert_eq!(log.watermark().await.unwrap(), Position(SKIPPED));
    assert_eq!(cluster.seen("u-00", "fill"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_trim_fills_skipped_positions_in_long_steps() {
    let (cluster, log) = with_skipped_positions().await;

    let trimmed = log.trim(Position(SKIPPED)).await.unwrap();

    assert_eq!(trimmed, Position(SKIPPED));
    assert_eq!(cluster.seen("u-00", "fill"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_repair_fills_skipped_positions_in_long_steps() {
    let (cluster, log) = with_skipped_positions().await;

    let repaired = repair(&log, &"u-00".parse().unwrap()).await.unwrap();

    assert_eq!(repaired.filled, SKIPPED - 2);
    assert_eq!(cluster.seen("u-00", "fill"), 1);
}
