//! The rounds of a caretaker's reconciler.

use std::collections::BTreeSet;

use milonga_wire::{HealthReport, Role};

use crate::control::reconcile::rounds::Reconciler;
use crate::testing::{Cluster, Fault};

/// Has a caretaker make one round after a report of `u-01`.
async fn check_report(cluster: &Cluster) {
    let log = cluster.client(Role::Control);
    let suspect = log.layout().await.unwrap().layout.units[1].name.clone();
    let mut reconciler = Reconciler::new(&log);
    reconciler.alarms().raise(&log, &BTreeSet::from([suspect]));
    reconciler.round().await;
}

#[tokio::test(start_paused = true)]
async fn checks_become_rare_until_a_server_fails() {
    let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
    let mut reconciler = Reconciler::new(&cluster.client(Role::Control));
    let mut pauses_ms = vec![];

    for round in 0..7 {
        if round == 5 {
            cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
        }
        reconciler.round().await;
        pauses_ms.push(reconciler.pause().as_millis());
    }

    assert_eq!(pauses_ms, [500, 1_000, 2_000, 3_000, 3_000, 500, 500]);
}

#[tokio::test(start_paused = true)]
async fn only_a_suspect_that_serves_and_can_write_is_a_false_alarm() {
    type Trouble = (bool, fn(&Cluster));
    let troubles: [Trouble; 4] = [
        (true, |_| {}),
        (false, |cluster| cluster.restart_unit("u-01")),
        (false, |cluster| {
            cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
        }),
        (false, |cluster| {
            cluster.rule(|_, request| (request.verb() == "probe").then_some(Fault::Down));
        }),
    ];
    for (number, (expected, happen)) in troubles.into_iter().enumerate() {
        let cluster = Cluster::new(1, 3, 1);
        let term = cluster.layout().term;
        happen(&cluster);

        check_report(&cluster).await;

        assert_eq!(cluster.layout().term == term, expected, "trouble {number}");
    }
}

/// Regression: the term was announced to all units again, and its closed segments recovered.
#[tokio::test(start_paused = true)]
async fn a_false_alarm_only_asks_questions() {
    let cluster = Cluster::new(1, 3, 1);
    cluster.forget();

    check_report(&cluster).await;

    let seen = ["probe", "announce"].map(|verb| cluster.seen("u-01", verb));
    assert_eq!(seen, [1, 0]);
}

/// A layout server without a caretaker accepts reports, too.
#[tokio::test(start_paused = true)]
async fn repeated_reports_reach_every_layout_server() {
    let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
    let log = cluster.client(Role::Trusted);
    let layout = &log.layout().await.unwrap().layout;

    for _ in &layout.layout_servers {
        let (server, why) = (layout.sequencer.name.clone(), String::new());
        log.report(HealthReport::Suspect { server, why }).await;
    }

    for server in &layout.layout_servers {
        assert_eq!(cluster.seen(server.name.as_str(), "report"), 1);
    }
}

/// Operators read the reason in `cluster layouts`, often days later.
#[tokio::test(start_paused = true)]
async fn the_reason_for_a_term_names_the_server_and_what_happened_to_it() {
    type Trouble = (&'static str, fn(&Cluster));
    let troubles: [Trouble; 3] = [
        ("u-01 restarted", |cluster| cluster.restart_unit("u-01")),
        ("the disk of u-01 failed", |cluster| {
            cluster.fail_disk("u-01");
        }),
        ("u-01 does not answer", |cluster| {
            cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
        }),
    ];
    for (why, happen) in troubles {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        happen(&cluster);

        Reconciler::new(&log).round().await;

        assert_eq!(cluster.layout().origin.why, why);
    }
}
