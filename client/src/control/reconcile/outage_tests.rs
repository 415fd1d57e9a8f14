//! Chains with too few units: no change makes one, and the cluster gets out of it by itself.

use std::time::Duration;

use milonga_wire::{LayoutRequest, Request, RestartTrust, Role, UnitReply, UnitRequest};

use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::restore_replication;
use crate::control::request::apply::restore;
use crate::control::request::tests::{address, done, evict, refused};
use crate::control::tests::{dead, fill_up, numbers, open, records, with_spare};
use crate::control::*;
use crate::testing::{Cluster, Fault, Gate};

/// P11, H66.
#[tokio::test(start_paused = true)]
async fn no_request_leaves_a_chain_below_min_replicas() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Admin);
    done(&log, evict("u-02", false)).await;
    let units = vec![address(&cluster.add_unit("n-0"))];
    cluster.forget();

    for request in [
        ChangeRequest::AddChain { units },
        evict("u-01", false),
        ChangeRequest::MinReplicas(3),
    ] {
        let error = refused(&log, request).await.to_string();
        assert!(error.contains("min-replicas"), "{error}");
    }

    assert_eq!(cluster.seen("u-00", "seal"), 0);
    done(&log, ChangeRequest::MinReplicas(1)).await;
    done(&log, evict("u-01", false)).await;
}

/// P11: the spares must come in one term, since one alone leaves the other chain too short.
#[tokio::test(start_paused = true)]
async fn new_spares_join_stopped_chains_in_the_same_term() {
    let cluster = Cluster::new(2, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 4).await;
    for unit in ["u-00", "u-02", "u-11", "u-12"] {
        dead(&cluster, unit);
    }
    let unit = ["n-0", "n-1"]
        .map(|name| address(&cluster.add_unit(name)))
        .join(",");

    done(&log, ChangeRequest::AddSpare { unit }).await;

    fill_up(&log, 4, 8).await;
    assert_eq!(records(&log).await, numbers(8));
}

/// 6.2: a caretaker could not have made that layout, and the units are sealed for it.
#[tokio::test(start_paused = true)]
async fn an_accepted_layout_is_finished_by_a_client_that_could_make_none() {
    let cluster = Cluster::new(1, 3, 1);
    let admin = cluster.client(Role::Admin);
    fill_up(&admin, 0, 3).await;
    dead(&cluster, "u-01");
    dead(&cluster, "u-02");
    let gate = Gate::new();
    let mut hold = Some(Fault::HoldReply(gate.clone()));
    cluster.rule(move |_, request| {
        hold.take_if(|_| matches!(request, Request::Layout(LayoutRequest::Propose { .. })))
    });
    tokio::select! {
        biased;
        () = gate.arrived() => {}
        _ = done(&admin, ChangeRequest::MinReplicas(1)) => panic!("the admin must die before"),
    }
    let caretaker = cluster.client(Role::Control);

    reconfigure(&caretaker, "a test", None).await.unwrap();

    assert_eq!(open(&cluster), ["u-00"]);
    fill_up(&caretaker, 3, 5).await;
    assert_eq!(records(&caretaker).await, numbers(5));
}

/// H66: nothing is sealed for a term that cannot be made, and the last unit gets a moment more.
#[tokio::test(start_paused = true)]
async fn units_that_continue_one_after_another_keep_their_places() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 3).await;
    let term = cluster.layout().term;
    dead(&cluster, "u-01");
    dead(&cluster, "u-02");
    reconfigure(&log, "a test", None).await.unwrap_err();
    cluster.heal();
    let clock = log.host().clock.clone();
    let until = clock.now().plus(Duration::from_secs(1));
    cluster.rule(move |server, _| (server == "u-02" && clock.now() < until).then_some(Fault::Down));

    reconfigure(&log, "a test", None).await.unwrap();

    fill_up(&log, 3, 5).await;
    assert_eq!(cluster.layout().term, term);
}

/// H65: no unit can be spared without lowering the number of copies for a while.
#[tokio::test(start_paused = true)]
async fn units_of_closed_segments_return_to_a_short_chain() {
    let cluster = Cluster::new(1, 3, 1);
    let (log, _) = with_spare(&cluster).await;
    fill_up(&log, 0, 10).await;
    done(&log, evict("u-01", false)).await;
    dead(&cluster, "u-00");
    dead(&cluster, "u-02");
    done(&log, ChangeRequest::MinReplicas(1)).await;
    assert_eq!(open(&cluster), ["s-0"]);
    cluster.heal();
    // The next probe of the layout server ends its verdict (E1).
    log.pause(Duration::from_millis(100)).await;
    reconfigure(&log, "a test", None).await.unwrap();

    restore_replication(&log).await;

    assert!(
        cluster
            .layout()
            .chains()
            .all(|(chain, _)| chain.units.len() == 3)
    );
    assert_eq!(records(&log).await, numbers(10));
}

/// H64: the risk is taken once, and the next restart waits again.
#[tokio::test(start_paused = true)]
async fn a_restarted_chain_waits_for_all_unless_an_admin_trusts_two() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Admin);
    fill_up(&log, 0, 3).await;
    cluster.restart_unit("u-00");
    cluster.restart_unit("u-02");
    dead(&cluster, "u-01");

    let waits = reconfigure(&log, "a test", None).await.unwrap_err();
    done(&log, ChangeRequest::ContinueOnTrust).await;

    assert!(waits.to_string().contains("bring back u-01"), "{waits}");
    assert_eq!(open(&cluster), ["u-00", "u-02"]);
    assert_eq!(
        cluster.layout().settings.trust_restarted,
        RestartTrust::Never
    );
}

/// Gives a chain of three records and the `trust`. Then `u-00` restarts, `u-01` dies, and `u-02`
/// restarts with its host or without.
async fn restart_chain(cluster: &Cluster, trust: RestartTrust, reboots: bool) -> crate::Log {
    let log = cluster.client(Role::Admin);
    done(&log, ChangeRequest::TrustRestarted(trust)).await;
    fill_up(&log, 0, 3).await;
    cluster.restart_unit("u-00");
    if reboots {
        cluster.reboot_unit("u-02");
    } else {
        cluster.restart_unit("u-02");
    }
    dead(cluster, "u-01");
    log
}

/// H64: a disk can have lied only if it has lost its power.
#[tokio::test(start_paused = true)]
async fn restarted_units_go_on_alone_unless_one_has_rebooted() {
    for (trust, reboots, goes_on) in [
        (RestartTrust::SameBoot, false, true),
        (RestartTrust::SameBoot, true, false),
        (RestartTrust::Always, true, true),
    ] {
        let cluster = Cluster::new(1, 3, 1);
        let log = restart_chain(&cluster, trust, reboots).await;

        let changed = reconfigure(&log, "a test", None).await;

        assert_eq!(changed.is_ok(), goes_on, "{trust}, {reboots}: {changed:?}");
    }
}

/// H76: once a term has listed it, nothing else would tell of the reboot.
#[tokio::test(start_paused = true)]
async fn a_layout_remembers_what_a_rebooted_unit_may_lack() {
    let cluster = Cluster::new(1, 3, 1);
    let log = restart_chain(&cluster, RestartTrust::SameBoot, true).await;
    cluster.heal();

    reconfigure(&log, "a test", None).await.unwrap();

    let layout = cluster.layout();
    let rebooted = layout.open_segment().chains[0].units[2];
    let doubt = (rebooted, layout.open_segment().start);
    assert!(layout.incomplete_below.contains(&doubt), "{layout:?}");
}

/// 6.2b: all units answer, but the silent layout server may know a term that they have forgotten.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_has_rebooted_waits_for_all_layout_servers() {
    for reboots in [false, true] {
        let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
        let log = restart_chain(&cluster, RestartTrust::SameBoot, reboots).await;
        cluster.heal();
        cluster.restart_unit("u-01");
        cluster.restart_sequencer("q-0");
        dead(&cluster, "l-2");

        let changed = reconfigure(&log, "a test", None).await;

        let waits = matches!(changed, Err(ChangeError::LayoutsForgotten(_)));
        assert_eq!((waits, changed.is_ok()), (reboots, !reboots), "{changed:?}");
    }
}

/// 6.2b: only the silent layout server can know what the unit was sealed for.
#[tokio::test(start_paused = true)]
async fn a_seal_that_no_majority_remembers_needs_all_layout_servers() {
    let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
    let log = cluster.client(Role::Control);
    let layout = cluster.layout();
    let seal = log
        .calls
        .unit(&layout.units[0], layout.term.next(), UnitRequest::Seal);
    seal.await.unwrap();
    dead(&cluster, "l-2");

    let waits = reconfigure(&log, "a test", None).await;
    cluster.heal();

    assert!(
        matches!(waits, Err(ChangeError::LayoutsForgotten { .. })),
        "{waits:?}"
    );
    reconfigure(&log, "a test", None).await.unwrap();
}

/// 6.2b: the chain may have moved to the silent machine, in a term that the others have forgotten.
#[tokio::test(start_paused = true)]
async fn a_full_restart_needs_all_layout_servers() {
    let cluster = Cluster::with_layout_servers(1, 1, 1, 3);
    let log = cluster.client(Role::Admin);
    dead(&cluster, "l-2");
    cluster.restart_unit("u-00");
    reconfigure(&log, "the sequencer kept running", None)
        .await
        .unwrap();
    cluster.restart_unit("u-00");
    cluster.restart_sequencer("q-0");

    let waits = reconfigure(&log, "a test", None).await;

    assert!(
        matches!(waits, Err(ChangeError::LayoutsForgotten(_))),
        "{waits:?}"
    );
    done(&log, ChangeRequest::ContinueOnTrust).await;
}

/// The unit failed with a record that it alone had got. That was not acknowledged, as the others
/// proved before they restarted, so no operator has to decide about it.
#[tokio::test(start_paused = true)]
async fn a_removed_unit_returns_though_its_witnesses_have_restarted_since() {
    for loses_counter in [false, true] {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 3).await;
        dead(&cluster, "u-01");
        cluster
            .client(Role::Trusted)
            .append("lonely")
            .await
            .unwrap_err();
        cluster.heal();
        dead(&cluster, "u-00");
        if loses_counter {
            cluster.restart_sequencer("q-0");
        }
        fill_up(&log, 3, 5).await;
        restore(&log).await.unwrap();
        cluster.restart_unit("u-01");
        cluster.restart_unit("u-02");
        cluster.heal();
        reconfigure(&log, "a test", None).await.unwrap();

        restore_replication(&log).await;

        assert_eq!(open(&cluster), ["u-01", "u-02", "u-00"]);
    }
}

/// P11: the silent unit has the only good copy of a record, so the removed one cannot be emptied.
#[tokio::test(start_paused = true)]
async fn a_damaged_unit_is_not_left_alone_in_its_chain() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    dead(&cluster, "u-02");
    fill_up(&log, 0, 3).await;
    cluster.heal();
    dead(&cluster, "u-00");
    cluster.damage("u-01", 2);

    reconfigure(&log, "a test", None).await.unwrap_err();

    assert_eq!(open(&cluster), ["u-00", "u-01"]);
}

/// P3 refuses a lower `min-replicas` until the two are trusted, so P11 must not refuse the trust.
#[tokio::test(start_paused = true)]
async fn an_admin_can_trust_fewer_units_than_min_replicas() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Admin);
    done(&log, ChangeRequest::MinReplicas(3)).await;
    cluster.restart_unit("u-00");
    cluster.restart_unit("u-01");
    dead(&cluster, "u-02");

    done(&log, ChangeRequest::ContinueOnTrust).await;
    done(&log, ChangeRequest::MinReplicas(2)).await;

    fill_up(&log, 0, 1).await;
}

/// U13: a unit that could not compare its directory proves nothing, and nothing is sealed for it.
#[tokio::test(start_paused = true)]
async fn restarted_units_are_trusted_only_after_the_check_of_their_directories() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Admin);
    done(&log, ChangeRequest::TrustRestarted(RestartTrust::Always)).await;
    fill_up(&log, 0, 3).await;
    cluster.restart_unit("u-00");
    cluster.restart_unit("u-02");
    dead(&cluster, "u-01");
    cluster.rule(|_, request| (request.verb() == "check a directory").then_some(Fault::Down));
    cluster.forget();

    reconfigure(&log, "a test", None).await.unwrap_err();
    assert_eq!(cluster.seen("u-00", "seal"), 0);

    cluster.heal();
    dead(&cluster, "u-01");
    reconfigure(&log, "a test", None).await.unwrap();
    assert_eq!(records(&log).await, numbers(3));
}

/// The next seal erases the sign, and its proposer may die.
#[tokio::test(start_paused = true)]
async fn a_unit_remembers_that_it_had_too_low_a_term() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    let layout = cluster.layout();
    let ask = |request| {
        log.calls
            .unit(&layout.units[0], layout.term.next(), request)
    };
    let check = async |sealed_in| {
        ask(UnitRequest::CheckDirectory { sealed_in })
            .await
            .unwrap()
    };

    let before = check(layout.term).await;
    check(layout.term.next()).await;
    ask(UnitRequest::Seal).await.unwrap();
    let after = check(layout.term).await;

    assert_eq!(
        [before, after],
        [true, false].map(|is_intact| UnitReply::DirectoryChecked { is_intact })
    );
}

#[tokio::test(start_paused = true)]
async fn an_earlier_layout_is_fetched_once() {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client(Role::Control);
    let first = cluster.layout();
    done(&log, ChangeRequest::Rebuild).await;
    log.layout_of(first.term).await.unwrap();

    dead(&cluster, "l-0");

    assert_eq!(log.layout_of(first.term).await.unwrap().layout, first);
}
