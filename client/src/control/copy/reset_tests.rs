//! Removed units that may hold the last copy of records are not emptied.

use std::time::Duration;

use milonga_wire::{Address, Position, RestartTrust, Role, ServerEntry, Span};

use crate::control::change::drive::change;
use crate::control::change::loss_tests::beyond;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::gaps;
use crate::control::copy::reset::reset_removed_unit;
use crate::control::copy::returns::return_removed_now;
use crate::control::copy::sole_copies::{find_sole_copies, reappend_records};
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::apply_request;
use crate::control::request::tests::{
    address, dead, done, evict, fill_up, maintain_for_a_while, refused,
};
use crate::control::*;
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, is_scan, rebuild};

/// Two of three units return with older directories, which only those in `showing` show: other
/// copies are of moments that were never reported. The third returns late, with the only copy of
/// 6..10.
async fn late_unit(showing: &[&str]) -> (Cluster, Log, ServerEntry) {
    let cluster = Cluster::new(1, 3, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let late = cluster.layout().units[2].clone();
    for unit in ["u-00", "u-01", "u-02"] {
        cluster.restart_unit(unit);
    }
    cluster.restart_sequencer("q-0");
    showing.iter().for_each(|unit| cluster.lose_sync(unit));
    for position in 6..10 {
        cluster.put("u-00", position, None);
        cluster.put("u-01", position, None);
    }
    dead(&cluster, "u-02");
    done(&log, ChangeRequest::ContinueOnTrust).await;
    assert_eq!(log.append("new").await.unwrap(), Position(6));

    cluster.heal();
    maintain_for_a_while(&log).await;
    (cluster, log, late)
}

fn lacks(at: &str) -> String {
    format!("holds records that the log lacks, at {at}")
}

/// 6.3, H59: the late unit is not emptied, and its records are appended again, once.
#[tokio::test(start_paused = true)]
async fn records_that_only_a_late_unit_holds_are_kept_and_appended_again() {
    let (cluster, log, late) = late_unit(&["u-00"]).await;
    assert!(cluster.slot("u-02", 9).is_some());
    assert_eq!(cluster.layout().removed[0].name, late.name);
    let alone = find_sole_copies(&log, Duration::from_secs(1)).await;
    assert_eq!(alone, [(late.clone(), lacks("6..10"))]);
    let error = reset_removed_unit(&log, &late.address, false)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("--append"), "{error}");
    let unit = "u-02".to_owned();
    let error = apply_request(&log, &ChangeRequest::Drain { unit }, "a test")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("log lacks, at 6..10"), "{error}");

    for again in [4, 0] {
        let appended = reappend_records(&log, &late.address, |_, _| true)
            .await
            .unwrap();
        assert_eq!(appended, again);
    }
    restore_replication(&log).await;
    assert!(cluster.layout().removed.is_empty());
    let all = Span::new(Position::FIRST, Position(11));
    let entries = log.read_range(all).await.unwrap();
    let records = entries.iter().filter(|entry| entry.payload().is_some());
    assert_eq!(records.count(), 11);
}

/// H59. Regression: two older directories that showed no loss counted as proof, and it was emptied.
#[tokio::test(start_paused = true)]
async fn a_late_unit_is_compared_even_if_the_others_show_no_loss() {
    let (cluster, log, late) = late_unit(&[]).await;

    assert!(cluster.slot("u-02", 9).is_some());
    let alone = find_sole_copies(&log, Duration::from_secs(1)).await;
    assert_eq!(alone, [(late, lacks("6..10"))]);
}

/// Regression: after a second `cluster init` on unmounted volumes, it was emptied without a
/// comparison.
#[tokio::test(start_paused = true)]
async fn a_unit_that_no_layout_has_listed_is_compared_before_its_reset() {
    let (cluster, log, late) = late_unit(&["u-00"]).await;
    cluster.change_identity("u-02");

    let refused = reset_removed_unit(&log, &late.address, false).await;

    let error = refused.unwrap_err().to_string();
    assert!(error.contains("log lacks, at 6..10"), "{error}");
}

/// Regression: it was emptied, also after `--append` had found nothing to append.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_while_the_other_copies_cannot_be_read() {
    for is_dead in [true, false] {
        let cluster = Cluster::new(1, 2, 4);
        let log = cluster.client(Role::Admin);
        fill_up(&log, 10).await;
        let removed = cluster.layout().units[1].address.clone();
        done(&log, evict("u-01", false)).await;
        if is_dead {
            dead(&cluster, "u-00");
        } else {
            cluster.damage("u-00", 5);
        }

        let appended = reappend_records(&log, &removed, |_, _| true).await;
        let reset = reset_removed_unit(&log, &removed, false).await;

        assert!(
            appended.is_err() && reset.is_err(),
            "{appended:?} {reset:?}"
        );
        assert!(cluster.slot("u-01", 5).is_some());
    }
}

/// Regression: each unreadable position took a deadline of its own.
#[tokio::test(start_paused = true)]
async fn a_range_of_damage_is_compared_at_once() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 100).await;
    let removed = cluster.layout().units[1].address.clone();
    done(&log, evict("u-01", false)).await;
    (10..100).for_each(|position| cluster.damage("u-00", position));

    let reset = reset_removed_unit(&log, &removed, false);
    let reset = log
        .host()
        .clock
        .within(log.options.deadline * 5, reset)
        .await;

    let error = reset.unwrap().unwrap_err().to_string();
    assert!(error.contains("log lacks, at 10..100"), "{error}");
}

/// The units that stayed have all records between them, so the removed one may replace one of them.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_emptied_if_damaged_units_can_read_its_records() {
    let cluster = Cluster::new(1, 3, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let removed = cluster.layout().units[2].address.clone();
    done(&log, evict("u-02", false)).await;
    cluster.damage("u-00", 5);
    cluster.damage("u-01", 6);

    reset_removed_unit(&log, &removed, false).await.unwrap();
}

/// Regression: a record that was never acknowledged kept it out of the cluster.
#[tokio::test(start_paused = true)]
async fn a_loss_before_the_removal_of_a_unit_does_not_keep_it_from_a_reset() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    cluster.next_term().await;
    cluster.damage("u-00", 3);
    cluster.damage("u-01", 3);
    let lost = Span::new(Position(3), Position(4));
    done(&log, ChangeRequest::DeclareLost(lost)).await;
    dead(&cluster, "u-01");
    let writer = cluster.client(Role::Trusted);
    let hurried = writer.with_deadline(Duration::from_millis(100));
    hurried.append("on the head only").await.unwrap_err();
    cluster.heal();
    let head = cluster.layout().units[0].address.clone();
    dead(&cluster, "u-00");
    done(&log, evict("u-00", false)).await;
    cluster.heal();
    assert!(cluster.slot("u-00", 10).is_some());

    reset_removed_unit(&log, &head, false).await.unwrap();
}

/// Regression: only those below the end were appended again, and then the unit was emptied.
#[tokio::test(start_paused = true)]
async fn records_above_too_low_an_end_are_appended_again() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let removed = cluster.layout().units[0].address.clone();
    dead(&cluster, "u-00");
    cluster.restart_sequencer("q-0");
    let request = Box::new(ChangeRequest::LoseChains {
        chains: vec![0],
        instead: vec![address(&cluster.add_unit("s-0"))],
    });
    let end = Position(7);
    done(&log, ChangeRequest::Beyond { end, request }).await;
    cluster.heal();

    let appended = reappend_records(&log, &removed, |_, _| true).await;

    assert_eq!(appended.unwrap(), 10);
}

/// Regression: no position was declared lost, so its unit was emptied without a comparison.
#[tokio::test(start_paused = true)]
async fn a_chain_that_was_given_up_below_its_first_record_keeps_its_records() {
    let cluster = Cluster::new(2, 1, 4);
    cluster.lose_progress_reports();
    let log = cluster.client(Role::Admin);
    cluster.burn(4, &[]);
    fill_up(&log, 4).await;
    let removed = cluster.layout().units[1].clone();
    dead(&cluster, "u-10");
    cluster.restart_sequencer("q-0");
    let lose = ChangeRequest::LoseChains {
        chains: vec![1],
        instead: vec![address(&cluster.add_unit("s-0"))],
    };
    let error = refused(&log, beyond(0, lose.clone())).await.to_string();
    assert!(error.contains("name one above everything"), "{error}");
    assert_eq!(done(&log, beyond(1, lose)).await.layout.lost, []);
    cluster.heal();

    let alone = find_sole_copies(&log, Duration::from_secs(1)).await;

    assert_eq!(alone, [(removed.clone(), lacks("4..8"))]);
    // Their new positions begin below the old ones.
    for again in [4, 0] {
        let appended = reappend_records(&log, &removed.address, |_, _| true).await;
        assert_eq!(appended.unwrap(), again);
    }
}

/// H59. Regression: only chains that stayed open were noted as continuing on trust.
#[tokio::test(start_paused = true)]
async fn a_late_unit_is_compared_if_its_chain_was_removed_without_it() {
    let cluster = Cluster::new(2, 3, 4);
    let log = cluster.client(Role::Admin);
    done(&log, ChangeRequest::TrustRestarted(RestartTrust::Always)).await;
    fill_up(&log, 4).await;
    let late = cluster.layout().units[2].clone();
    for unit in ["u-00", "u-01"] {
        cluster.restart_unit(unit);
        cluster.put(unit, 3, None);
    }
    dead(&cluster, "u-02");
    done(&log, ChangeRequest::RemoveChains { chains: vec![0] }).await;
    cluster.heal();

    let alone = find_sole_copies(&log, Duration::from_secs(1)).await;

    assert_eq!(alone, [(late, lacks("3..4"))]);
}

/// Regression: it was emptied, and the damage was found when it was to get its copy. That also
/// holds while appends wait for a second unit, and once one copy is all that the settings ask for.
#[tokio::test(start_paused = true)]
async fn the_last_listed_copy_is_read_before_a_removed_unit_is_emptied() {
    for (replicas, needed) in [(2, 1), (2, 2), (1, 1)] {
        let cluster = Cluster::new(1, 2, 4);
        let log = cluster.client(Role::Admin);
        fill_up(&log, 10).await;
        let removed = cluster.layout().units[1].address.clone();
        dead(&cluster, "u-01");
        log.append("without it").await.unwrap();
        done(&log, ChangeRequest::Replicas(replicas)).await;
        let edit = LayoutEdit {
            min_replicas: Some(needed),
            returning: 1,
            ..LayoutEdit::default()
        };
        change(&log, &edit, "a test").await.unwrap();
        cluster.damage_unnoticed("u-00", 5);
        prevent_rewind(&cluster);
        cluster.heal();

        maintain_for_a_while(&log).await;
        assert!(cluster.slot("u-01", 5).is_some(), "{needed} of {replicas}");
        let refused = reset_removed_unit(&log, &removed, false).await;

        let error = refused.unwrap_err().to_string();
        assert!(error.contains("log lacks, at 5..6"), "{error}");
    }
}

/// A unit that knows of damage can return only empty.
fn prevent_rewind(cluster: &Cluster) {
    cluster.damage("u-01", 0);
}

/// A chain of two whose second unit was removed at position 10, and answers again.
async fn with_last_copy() -> (Cluster, Log) {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    dead(&cluster, "u-01");
    log.append("without it").await.unwrap();
    cluster.heal();
    (cluster, log)
}

/// Regression: the unit was emptied, although the copy that had been read was dead by then.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_if_the_last_copy_fails_after_its_read() {
    let (cluster, log) = with_last_copy().await;
    let removed = cluster.layout().removed[0].address.clone();
    let mut was_read = false;
    cluster.rule(move |server, request| {
        let is_down = server == "u-00" && was_read;
        was_read |= server == "u-00" && is_scan(request);
        is_down.then_some(Fault::Down)
    });

    let refused = reset_removed_unit(&log, &removed, false).await;

    let error = refused.unwrap_err().to_string();
    assert!(error.contains("u-00 failed meanwhile"), "{error}");
    assert!(cluster.slot("u-01", 5).is_some());
}

/// A chain of three whose last unit was removed at position 10, and answers again.
async fn with_two_copies() -> (Cluster, Log, Address) {
    let cluster = Cluster::new(1, 3, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    dead(&cluster, "u-02");
    rebuild(&log, "a test").await.unwrap();
    cluster.heal();
    let removed = cluster.layout().removed[0].address.clone();
    (cluster, log, removed)
}

/// H59. Regression: it was emptied before a term had examined the restarted units.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_if_the_others_restart_on_older_directories() {
    let (cluster, log, removed) = with_two_copies().await;
    for unit in ["u-00", "u-01"] {
        cluster.restart_unit(unit);
        cluster.lose_sync(unit);
        cluster.put(unit, 9, None);
    }

    assert!(!return_removed_now(&log).await);
    assert!(reset_removed_unit(&log, &removed, false).await.is_err());
    rebuild(&log, "a test").await.unwrap();
    maintain_for_a_while(&log).await;

    let saved = log.read(Position(9)).await.unwrap();
    assert_eq!(saved.payload().unwrap().to_vec(), [9]);
    assert_eq!(cluster.layout().lost_around(Position(9)), None);
}

/// H59. Regression: only restarts before its removal counted, and it was emptied.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_if_later_restarts_show_no_loss() {
    let (cluster, log, _) = with_two_copies().await;
    for unit in ["u-00", "u-01"] {
        cluster.restart_unit(unit);
        cluster.put(unit, 9, None);
    }
    rebuild(&log, "a test").await.unwrap();

    maintain_for_a_while(&log).await;

    let alone = find_sole_copies(&log, Duration::from_secs(1)).await;
    assert_eq!(alone[0].1, lacks("9..10"));
}

/// H59. Regression: a unit that had joined later was a witness for earlier segments, too.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_compared_in_each_segment_without_a_witness() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    let removed = cluster.layout().units[1].address.clone();
    let unit = address(&cluster.add_unit("s-0"));
    done(&log, ChangeRequest::AddUnit { chain: 0, unit }).await;
    let later = vec![bytes::Bytes::new(); 3_000];
    log.append_batch(&later, &[]).await.unwrap();
    done(&log, evict("u-01", false)).await;
    cluster.restart_unit("u-00");
    cluster.put("u-00", 9, None);
    rebuild(&log, "a test").await.unwrap();

    let refused = reset_removed_unit(&log, &removed, false).await;

    let error = refused.unwrap_err().to_string();
    assert!(error.contains("log lacks, at 9..10"), "{error}");
}

/// Regression: a dead unit that was still listed counted as a second copy.
#[tokio::test(start_paused = true)]
async fn the_last_copy_is_read_beside_a_dead_listed_unit() {
    let (cluster, log, removed) = with_two_copies().await;
    cluster.damage_unnoticed("u-00", 5);
    dead(&cluster, "u-01");

    assert!(reset_removed_unit(&log, &removed, false).await.is_err());

    assert!(cluster.slot("u-02", 5).is_some());
}

/// Regression: two copies became one, although an empty unit was ready.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_until_a_new_one_has_the_second_copy() {
    let (cluster, log) = with_last_copy().await;
    cluster.rule(|server, request| {
        (server == "s-0" && request.verb() == "copy").then_some(Fault::Down)
    });
    let unit = address(&cluster.add_unit("s-0"));
    done(&log, ChangeRequest::AddUnit { chain: 0, unit }).await;

    maintain_for_a_while(&log).await;
    assert!(cluster.slot("u-01", 5).is_some());

    cluster.heal();
    restore_replication(&log).await;
    assert!(cluster.slot("s-0", 5).is_some());
    assert!(cluster.layout().removed.is_empty());
}

/// Found by review: it waited for a copy that could not be made.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_returns_if_the_spare_for_the_second_copy_is_dead() {
    let cluster = Cluster::new(2, 2, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    done(&log, ChangeRequest::RemoveChains { chains: vec![1] }).await;
    let unit = address(&cluster.add_unit("s-0"));
    done(&log, ChangeRequest::AddSpare { unit }).await;
    dead(&cluster, "u-11");
    dead(&cluster, "s-0");
    restore_replication(&log).await;
    cluster.heal();
    dead(&cluster, "s-0");
    assert_eq!(gaps(&cluster.layout())[0].unit.name.as_str(), "s-0");

    restore_replication(&log).await;

    assert_eq!(cluster.layout().segments[0].chains[1].units.len(), 2);
}

/// Regression: the junk counted as a readable copy, and the unit was emptied.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_is_kept_if_a_loss_is_declared_during_its_comparison() {
    let (cluster, log) = with_last_copy().await;
    let removed = cluster.layout().removed[0].address.clone();
    cluster.damage_unnoticed("u-00", 5);
    let gate = Gate::new();
    let mut hold = Some(Fault::Hold(gate.clone()));
    cluster.rule(move |server, request| hold.take_if(|_| server == "u-01" && is_scan(request)));

    let (refused, ()) = tokio::join!(biased; reset_removed_unit(&log, &removed, false), async {
        gate.arrived().await;
        done(&log, ChangeRequest::DeclareLost(Span::one(Position(5)))).await;
        gate.open();
    });

    let error = refused.unwrap_err().to_string();
    assert!(error.contains("the layout changed"), "{error}");
    assert!(cluster.slot("u-01", 5).is_some());
}

/// Found by review: after a power cut, a late unit with large records raised a critical alert.
#[tokio::test(start_paused = true)]
async fn a_late_unit_with_large_records_is_reported_only_if_the_log_lacks_one() {
    for lacks_last in [false, true] {
        let cluster = Cluster::new(1, 3, 4);
        let log = cluster.client(Role::Admin);
        let record = bytes::Bytes::from(vec![0; 1 << 20]);
        for _ in 0..60 {
            log.append(record.clone()).await.unwrap();
        }
        for unit in ["u-00", "u-01"] {
            cluster.restart_unit(unit);
            lacks_last.then(|| cluster.put(unit, 59, None));
        }
        dead(&cluster, "u-02");
        done(&log, ChangeRequest::TrustRestarted(RestartTrust::Always)).await;
        log.append("new").await.unwrap();
        cluster.heal();

        let found = find_sole_copies(&log, Duration::from_secs(1)).await;

        assert_eq!(found.len(), usize::from(lacks_last), "{found:?}");
    }
}

/// Regression: such a unit was left out, and the status said `ok`.
#[tokio::test(start_paused = true)]
async fn a_unit_with_too_much_to_compare_is_reported() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    let record = bytes::Bytes::from(vec![0; 1 << 20]);
    for _ in 0..60 {
        log.append(record.clone()).await.unwrap();
    }
    dead(&cluster, "u-00");
    let chains = vec![0];
    let instead = vec![address(&cluster.add_unit("s-0"))];
    done(&log, ChangeRequest::LoseChains { chains, instead }).await;
    cluster.heal();
    let second = Duration::from_secs(1);

    let large = find_sole_copies(&log, second).await;
    let reads = cluster.seen("u-00", "read");
    let mut is_first = true;
    cluster.rule(move |server, request| {
        let is_read = server == "u-00" && request.verb() == "read";
        (is_read && !std::mem::take(&mut is_first)).then(|| Fault::Hold(Gate::new()))
    });
    let slow = find_sole_copies(&log, second).await;

    assert!(large[0].1.starts_with("may hold") && reads < 40, "{reads}");
    assert_eq!(slow, large);
}

/// Regression: their new positions were looked for only above the unit's trim point.
#[tokio::test(start_paused = true)]
async fn records_are_appended_again_once_if_the_end_was_set_below_the_trim_point() {
    let cluster = Cluster::new(1, 1, 4);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 10).await;
    cluster.trim("u-00", 8).await;
    let removed = cluster.layout().units[0].address.clone();
    dead(&cluster, "u-00");
    cluster.restart_sequencer("q-0");
    let lose = ChangeRequest::LoseChains {
        chains: vec![0],
        instead: vec![address(&cluster.add_unit("s-0"))],
    };
    done(&log, beyond(1, lose)).await;
    cluster.heal();

    for again in [2, 0] {
        let appended = reappend_records(&log, &removed, |_, _| true).await;
        assert_eq!(appended.unwrap(), again);
    }
}

/// Found by review: it was appended once more.
#[tokio::test(start_paused = true)]
async fn a_record_is_not_appended_again_while_its_copy_is_unreadable() {
    let (cluster, log, late) = late_unit(&["u-00"]).await;
    reappend_records(&log, &late.address, |_, _| true)
        .await
        .unwrap();
    for unit in ["u-00", "u-01"] {
        cluster.damage(unit, 7);
    }

    let error = reappend_records(&log, &late.address, |_, _| true)
        .await
        .unwrap_err();

    assert!(error.to_string().contains("position 7 may hold"), "{error}");
}

/// Regression: each timeout began the scan again, and appends waited for minutes.
#[tokio::test(start_paused = true)]
async fn the_scan_of_a_slow_last_copy_goes_on_where_it_was() {
    let cluster = Cluster::new(1, 2, 4);
    let log = cluster.client(Role::Admin);
    for _ in 0..4 {
        log.append(vec![0; 1 << 20]).await.unwrap();
    }
    dead(&cluster, "u-01");
    log.append("without it").await.unwrap();
    cluster.heal();
    prevent_rewind(&cluster);
    let mut reads = 0;
    cluster.rule(move |server, request| {
        let is_read = server == "u-00" && is_scan(request);
        reads += u32::from(is_read);
        (is_read && reads % 2 == 0).then_some(Fault::LoseReply)
    });

    assert!(return_removed_now(&log).await);
}

/// Regression: each caretaker ran two scans at once, against a unit that was too slow for one.
#[tokio::test(start_paused = true)]
async fn a_client_runs_one_scan_of_a_last_copy_at_a_time() {
    let (cluster, log) = with_last_copy().await;
    prevent_rewind(&cluster);
    cluster.forget();
    cluster.rule(|server, request| {
        (server == "u-00" && is_scan(request)).then(|| Fault::HoldReply(Gate::new()))
    });

    let both = async { tokio::join!(biased; return_removed_now(&log), return_removed_now(&log)) };
    let ended = log.host().clock.within(log.options.call / 2, both).await;

    assert!(ended.is_err());
    assert_eq!(
        cluster.count(|it| it.server == "u-00" && is_scan(&it.request)),
        1
    );
}
