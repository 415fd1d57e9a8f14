//! Failures of whole processes under load: killed, paused, all at once. Every acknowledged record
//! stays in the log once, appends continue, and the cluster returns to full replication without an
//! operator.
//!
//! Timeouts only bound tests that fail; no duration is checked.

use crate::support::field::Field;
use crate::support::load::{connect, is_full, layout, lists, names};
use crate::support::run;
use milonga_client::Layout;
use rustix::process::Signal;

/// 6.2, 6.8: the units of a chain are killed one after another, until none of the original ones
/// remains.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_chain_outlives_all_its_units_killed_one_after_another() {
    let field = Field::new(&["--spares", "3"]);
    let load = field.load("control.toml", 4);
    load.goes_on(20).await;
    let chain = field.log.layout().await.unwrap();
    let chain = names(&chain.layout)[0].clone();
    let [head, middle, tail] = &chain[..] else {
        panic!("{chain:?}")
    };

    for victim in [head, middle, tail] {
        field.kill(victim);
        load.goes_on(20).await;
        field.heals_without(victim).await;
        load.outcomes().is_in(&field.log).await;
    }
    field.is_well();

    // No spare remains to replace the next one: `cluster status` reports that, and appends
    // continue.
    let next = field.unit(0, 0).await;
    field.kill(&next);
    load.goes_on(20).await;
    field
        .names("short-chain", "chain 0", "add unit ADDRESS --chain 0")
        .await;
    field.dev.tell("restart", &next, &[]).done();
    layout(&field.log, "the restarted unit is back", is_full).await;
    load.goes_on(20).await;

    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// 6.9: without caretakers, control clients keep the cluster running.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn without_caretakers_control_clients_reconfigure_and_heal() {
    let field = Field::new(&["--no-caretaker"]);
    let before = field.load("control.toml", 2);
    before.goes_on(10).await;
    let before = before.stop();
    let tail = field.unit(1, 2).await;
    field.kill(&tail);
    field
        .names(
            "silent",
            &tail,
            &format!("milonga cluster remove unit {tail} --now"),
        )
        .await;
    let current = field.log.newest_layout().await.unwrap();
    assert!(lists(&current.layout, &tail), "no client could reconfigure");

    let load = field.load("control.toml", 3);
    load.goes_on(10).await;
    field.heals_without(&tail).await;
    field.kill("sequencer-1");
    load.goes_on(20).await;
    field.kill("layout-2");
    load.goes_on(20).await;
    let middle = field.unit(0, 1).await;
    let before_it = field.log.newest_layout().await.unwrap().layout.clone();
    field.dev.tell("restart", &middle, &["--kill"]).done();
    // A client that appends to its chain finds the new incarnation, and makes the term that lists
    // it.
    let started = |layout: &Layout| {
        layout
            .units
            .iter()
            .find(|unit| unit.name.as_str() == middle)
            .map(|unit| unit.incarnation)
    };
    let relisted =
        |layout: &Layout| started(layout).is_some_and(|now| Some(now) != started(&before_it));
    layout(&field.log, "the new start listed", relisted).await;
    load.goes_on(20).await;
    for name in ["sequencer-1", "layout-2"] {
        field.dev.tell("restart", name, &[]).done();
    }

    let outcomes = load.stop();
    field.verify();
    outcomes.all_acknowledged();
    let makers = field.makers();
    assert!(makers.len() >= 3, "{makers:?}");
    assert!(makers.iter().all(|by| by == "control"), "{makers:?}");
    before.and(&outcomes).is_all_of(&field.log).await;
}

/// 6.9: writers may not seal, propose or copy. Caretakers act on their reports.
#[tokio::test]
async fn with_writers_alone_the_caretakers_reconfigure_and_heal() {
    let field = Field::new(&[]);
    let certs = field.dev.file("certs");
    let issue = ["certs", "issue", "--dir", &certs, "--role", "writer"];
    run(&[&issue[..], &["--name", "app"]].concat()).done();
    let file = std::fs::read_to_string(field.dev.file("writer.toml")).unwrap();
    let file = file.replace("writer.", "app.");
    std::fs::write(field.dev.file("app.toml"), file).unwrap();
    let load = field.load("app.toml", 4);
    load.goes_on(20).await;
    for change in [
        &["cluster", "heal"][..],
        &["cluster", "rebuild-sequencer"],
        &["log", "trim", "1"],
    ] {
        let refused = field.dev.run_as("app.toml", change);
        refused.refused(1, &["a writer certificate", "role control"]);
    }

    let head = field.unit(1, 0).await;
    field.kill(&head);
    load.goes_on(20).await;
    field.heals_without(&head).await;
    field.kill("sequencer-1");
    load.goes_on(20).await;
    field
        .names("silent", "sequencer-1", "remove standby sequencer-1")
        .await;
    field.dev.tell("restart", "sequencer-1", &[]).done();

    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
    let makers = field.makers();
    assert!(makers.len() >= 2, "{makers:?}");
    assert!(makers.iter().all(|by| by == "caretaker"), "{makers:?}");
}

/// 6.1, 7.5: neither one of three layout servers nor the sequencer is needed to continue.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_layout_server_and_the_sequencer_are_killed_and_named() {
    let field = Field::new(&[]);
    let load = field.load("control.toml", 4);
    load.goes_on(20).await;
    field.kill("layout-1");
    load.goes_on(20).await;
    field
        .names("silent", "layout-1", "milonga cluster set layout-servers")
        .await;
    field.kill("sequencer-1");
    load.goes_on(20).await;
    let second = |layout: &milonga_client::Layout| layout.sequencer.name.as_str() == "sequencer-2";
    layout(&field.log, "the standby takes over", second).await;
    load.outcomes().is_in(&field.log).await;

    for name in ["layout-1", "sequencer-1"] {
        field.dev.tell("restart", name, &[]).done();
    }
    field.is_well();
    field.kill("sequencer-2");
    load.goes_on(20).await;
    let outcomes = load.stop();
    field.verify();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// 6.8, 6.9: only a closed segment needs this unit, so no client waits for it. Caretakers find that
/// a copy is missing, and make another.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_of_a_removed_chain_is_replaced_for_what_it_held() {
    let field = Field::new(&["--spares", "1"]);
    let load = field.load("writer.toml", 2);
    load.goes_on(20).await;
    let outcomes = load.stop();
    let held = field.unit(1, 1).await;
    let remove = ["cluster", "remove", "chain", "1", "--wait"];
    field.dev.run(&remove).done();

    field.kill(&held);
    field.heals_without(&held).await;

    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// A layout server that was down during a decision learns the layout after its restart, without a
/// client or a further change.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_layout_server_that_missed_a_layout_catches_up() {
    let field = Field::new(&[]);
    field.kill("layout-1");
    for _ in 0..2 {
        let again = ["cluster", "rebuild-sequencer"];
        field.dev.run(&again).done();
    }
    field.dev.tell("restart", "layout-1", &[]).done();
    field.is_well();
    let newest = field.log.newest_layout().await.unwrap();
    assert_eq!(field.status()["term"], newest.layout.term.0);
    assert!(newest.layout.term.0 >= 2);
}

/// H6, 7.3: a sequencer that was paused while another took over cannot make a client read a stale
/// end, and its tokens are useless.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_paused_sequencer_resumes_without_effect() {
    let field = Field::new(&[]);
    let stale = connect(&field.dev.dir().join("writer.toml"));
    let first = stale.append("before").await.unwrap();
    let load = field.load("control.toml", 3);
    load.goes_on(20).await;

    field.dev.signal("sequencer-1", Signal::STOP);
    load.goes_on(40).await;
    let outcomes = load.outcomes();
    field.dev.signal("sequencer-1", Signal::CONT);
    field.answers("sequencer-1");

    // This client still has the old layout, so it asks the old sequencer first.
    assert_eq!(stale.layout().await.unwrap().layout.term.0, 0);
    let end = stale.end().await.unwrap();
    assert!(end.position >= outcomes.end() && end.term.0 > 0, "{end:?}");
    let after = stale.append("after").await.unwrap();
    assert!(after >= outcomes.end() && first < after);
    load.goes_on(20).await;
    let mut outcomes = load.stop();
    outcomes.acknowledge(first, "before");
    outcomes.acknowledge(after, "after");
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
    outcomes.is_all_of(&stale).await;
}

/// 3.6, 5.4, H7: a unit that was removed while paused answers "unwritten" for records acknowledged
/// since, to clients that still believe in its term. They do not trust that answer.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_unit_that_was_removed_while_paused_is_not_trusted() {
    let field = Field::new(&["--spares", "2"]);
    let load = field.load("control.toml", 3);
    for (chain, place) in [(0, 2), (1, 0)] {
        load.goes_on(20).await;
        let stale = connect(&field.dev.dir().join("reader.toml"));
        load.outcomes().is_in(&stale).await;
        let before = stale.layout().await.unwrap();
        let victim = field.unit(chain, place).await;
        let old = before
            .layout
            .units
            .iter()
            .find(|unit| unit.name.as_str() == victim)
            .unwrap();

        field.dev.signal(&victim, Signal::STOP);
        load.goes_on(20).await;
        field.heals_without(&victim).await;
        load.goes_on(20).await;
        let outcomes = load.outcomes();
        field.dev.signal(&victim, Signal::CONT);
        field.answers(&victim);

        let believed = stale.layout().await.unwrap();
        assert_eq!(believed.layout.term, before.layout.term);
        outcomes.is_in(&stale).await;
        load.goes_on(20).await;
        let newest = field.log.newest_layout().await.unwrap();
        let mut all = newest.layout.units.iter().chain(&newest.layout.spares);
        assert!(all.all(|unit| unit.identity != old.identity), "{newest:?}");
    }
    let outcomes = load.stop();
    field.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&field.log).await;
}

/// 3.6: all processes are killed at once under load and restarted. One term later the cluster
/// serves, with all data.
#[tokio::test]
async fn everything_killed_at_once_comes_back_with_all_that_was_acknowledged() {
    let mut field = Field::new(&[]);
    let clock = field.log.host().clock.clone();
    let load = field.load("control.toml", 4);
    for parent_first in [true, false] {
        load.goes_on(20).await;
        let began = clock.now();
        field.dev.kill_all(parent_first);
        field.dev.start_again();
        let ready = clock.now().since(began);
        load.goes_on(1).await;
        let appended = clock.now().since(began);
        println!(
            "everything killed: ready after {ready:?}, every client appends after {appended:?}"
        );
        load.goes_on(20).await;
        load.outcomes().is_in(&field.log).await;
    }
    let outcomes = load.stop();
    field.is_well();
    outcomes.at_most_unknown(8);
    outcomes.is_all_of(&field.log).await;
}
