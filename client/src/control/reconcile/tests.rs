//! The rounds of a caretaker's reconciler, and the times at which it acts.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use milonga_host::{Clock, Moment, join_all};
use milonga_wire::{HealthReport, LayoutRequest, Request, Role, ServerName};

use crate::control::caretaking::{LayoutEdit, change};
use crate::control::change::await_term::await_newer;
use crate::control::copy::heal::CopyScope;
use crate::control::reconcile::alarms::Alarms;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::facts::ServerFacts;
use crate::control::reconcile::rounds::{Reconciler, restore_replication};
use crate::control::reconcile::schedule::Schedule;
use crate::control::reconcile::stall::{Stall, StallStep};
use crate::control::reconcile::steps::Step;
use crate::control::tests::dead;
use crate::control::timings::TIMINGS;
use crate::testing::{Cluster, Fault};
use crate::{Log, Options};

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
    let log = cluster.client(Role::Control);
    let suspect = cluster.layout().units[1].name.clone();
    cluster.forget();

    check_report(&cluster).await;
    reconfigure(&log, "a test", Some(&suspect)).await.unwrap();

    let seen = ["probe", "announce"].map(|verb| cluster.seen("u-01", verb));
    assert_eq!(
        (seen, cluster.seen("l-0", "confirm a failure")),
        ([2, 0], 0)
    );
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

/// Regression: it took its own promise for a rival's, while its seals stopped the log.
#[tokio::test(start_paused = true)]
async fn only_the_proposer_of_an_unfinished_term_goes_on_at_once() {
    let cluster = Cluster::new(1, 3, 1);
    let (proposer, other) = (cluster.client(Role::Control), cluster.client(Role::Control));
    cluster.rule(|_, request| {
        matches!(request, Request::Layout(LayoutRequest::Propose { .. })).then_some(Fault::Down)
    });
    let edit = LayoutEdit::default();
    change(&proposer, &edit, "a test").await.unwrap_err();
    cluster.heal();
    let decide = async |log: &Log| {
        let facts = ServerFacts::observe(log, &BTreeSet::new()).await.unwrap();
        Stall::new(facts.asked_at).decide(&facts, &log.caller().name, facts.asked_at)
    };

    assert_eq!(decide(&proposer).await, StallStep::Act);
    assert_eq!(decide(&other).await, StallStep::AwaitProposer(TIMINGS.term));
}

/// A client that names ever new servers must not keep a round from ending.
#[tokio::test(start_paused = true)]
async fn only_the_report_of_another_listed_site_interrupts_a_round() {
    let log = Cluster::new(1, 3, 1).client(Role::Control);
    log.layout().await.unwrap();
    let only = |name: &str| BTreeSet::from([name.parse::<ServerName>().unwrap()]);
    let (alarms, checked) = (Alarms::default(), only("u-00"));

    let interrupts = ["u-00", "stranger", "u-01"].map(|name| {
        alarms.raise(&log, &only(name));
        alarms.await_other(&checked).now_or_never().is_some()
    });

    assert_eq!(interrupts, [false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn all_waits_of_a_client_share_one_request_to_each_layout_server() {
    let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
    let log = cluster.client(Role::Control);
    let term = log.layout().await.unwrap().layout.term;

    join_all((0..20).map(|_| await_newer(&log, term, TIMINGS.term))).await;

    assert_eq!(cluster.seen("l-1", "await a layout"), 1);
}

/// Each return reads the last 32 layouts, also while appends wait for it.
#[tokio::test(start_paused = true)]
async fn a_client_that_needs_earlier_layouts_keeps_those_that_it_follows() {
    let cluster = Cluster::new(1, 3, 1);
    let (log, edit) = (cluster.client(Role::Control), LayoutEdit::default());
    let first = cluster.layout().term;
    let second = change(&log, &edit, "a test").await.unwrap();
    log.layout_of(first).await.unwrap();
    change(&log, &edit, "a test").await.unwrap();

    dead(&cluster, "l-0");

    assert_eq!(log.layout_of(first.next()).await.as_ref(), Some(&*second));
}

/// Offers `step` from `now` on until it is admitted, and ends its job. Returns the wait in ms.
fn await_admission(schedule: &mut Schedule, step: &Step, turn: Duration, now: &mut Moment) -> u128 {
    let (task, began) = (step.task(), *now);
    while (schedule.admit(task, Some(step.clone()), turn, *now)).is_none() {
        *now = now.plus(Duration::from_millis(100));
    }
    schedule.note_end(task, *now);
    now.since(began).as_millis()
}

/// SCHEDULE-1.
#[test]
fn a_task_has_one_job_at_a_time_and_holds_up_no_other() {
    let (mut schedule, now) = (Schedule::default(), Clock::real().now());
    let heal = Step::Heal(CopyScope::All);

    let admitted = [heal.clone(), heal, Step::Return(vec![])]
        .map(|step| (schedule.admit(step.task(), Some(step), Duration::ZERO, now)).is_some());

    assert_eq!(admitted, [true, false, true]);
}

/// SCHEDULE-2.
#[test]
fn a_step_in_vain_waits_ever_longer_until_the_cluster_changes() {
    let (mut schedule, mut now) = (Schedule::default(), Clock::real().now());

    let waits = [false, false, false, false, true, false].map(|has_changed| {
        if has_changed {
            schedule.note_change(false);
        }
        await_admission(&mut schedule, &Step::UpdateVoters, Duration::ZERO, &mut now)
    });

    assert_eq!(waits, [0, 200, 400, 800, 100, 200]);
}

/// Each of its terms pauses appends.
#[test]
fn a_placement_that_is_wanted_again_after_its_term_goes_on_waiting() {
    let (mut schedule, mut now) = (Schedule::default(), Clock::real().now());
    let step = Step::Place(Box::default());

    let waits = [(); 6].map(|()| {
        schedule.note_change(true);
        await_admission(&mut schedule, &step, Duration::ZERO, &mut now)
    });

    assert_eq!(waits, [0, 200, 400, 800, 1_600, 2_000]);
}

/// SCHEDULE-3.
#[test]
fn a_later_caretaker_waits_for_its_turn_again_in_each_term() {
    let (mut schedule, mut now) = (Schedule::default(), Clock::real().now());

    let waits = [true, false, true].map(|is_new_term| {
        schedule.note_change(is_new_term);
        await_admission(&mut schedule, &Step::UpdateVoters, TIMINGS.turn, &mut now)
    });

    assert_eq!(waits, [2_000, 100, 2_000]);
}

/// Regression: each took a term of its own, and each term pauses appends.
#[tokio::test(start_paused = true)]
async fn units_that_return_empty_share_one_term() {
    let cluster = Cluster::new(2, 3, 1);
    let log = cluster.client_with(Role::Control, Options::default().with_maintain(false));
    dead(&cluster, "u-02");
    dead(&cluster, "u-12");
    reconfigure(&log, "a test", None).await.unwrap();
    cluster.heal();
    let term = cluster.layout().term;

    restore_replication(&log).await;

    let layout = cluster.layout();
    assert_eq!((layout.term, layout.removed), (term.next(), vec![]));
}
