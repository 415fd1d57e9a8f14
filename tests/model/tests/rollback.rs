//! A machine that returns as an older copy, with both kinds of writes: the cases that the rules
//! cover, and those that they do not.
//!
//! Numbers are those of the rules in docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean, fails};
use model::guard::{Guard, Guards};
use model::property::{END_ABOVE, ONE_LAYOUT};
use model::rollback::RollbackScope;
use model::witness::Event;

/// Every machine has a unit of the chain, and answers as a whole or not at all.
const WHOLE_MACHINES: RollbackScope = RollbackScope {
    replicas: 3,
    attempts: 3,
    parallel: false,
    separate_servers: false,
    interruptions: false,
    copy_during_change: false,
    survivor: false,
    same_boot: false,
    waits_for_all_servers: false,
};
const SEPARATE_SERVERS: RollbackScope = RollbackScope {
    separate_servers: true,
    ..WHOLE_MACHINES
};
const INTERRUPTIONS: RollbackScope = RollbackScope {
    interruptions: true,
    ..WHOLE_MACHINES
};
const WAIT_FOR_ALL: RollbackScope = RollbackScope {
    copy_during_change: true,
    waits_for_all_servers: true,
    ..INTERRUPTIONS
};
const SAME_BOOT: RollbackScope = RollbackScope {
    same_boot: true,
    waits_for_all_servers: true,
    ..WHOLE_MACHINES
};

fn both_modes(scope: RollbackScope) -> [RollbackScope; 2] {
    [false, true].map(|parallel| RollbackScope { parallel, ..scope })
}

// With every rule in force.

/// 6.2b, 6.3: the cluster waits for the machine or the layout server that knows the newest layout.
#[test]
fn an_older_machine_takes_no_term_back() {
    let events = [
        Event::QuorumForgotLayout,
        Event::ChangeRefused,
        Event::RestartedListed,
    ];
    for scope in both_modes(WHOLE_MACHINES) {
        clean(Guards::ALL, scope, &events);
    }
    let events = [Event::QuorumForgotLayout, Event::WaitedForLayoutServer];
    for scope in both_modes(SEPARATE_SERVERS) {
        clean(Guards::ALL, scope, &events);
    }
}

/// 6.3: machines whose processes have only restarted go on, unless the older one is among them.
#[test]
fn trust_within_a_boot_takes_no_term_back() {
    let events = [Event::QuorumForgotLayout, Event::RestartedListed];
    for scope in both_modes(SAME_BOOT) {
        clean(Guards::ALL, scope, &events);
    }
}

/// Waiting for all servers covers all limits below but that of the machine that kept running.
#[test]
#[ignore = "wide"]
fn waiting_for_all_layout_servers_covers_a_restart_of_all_machines() {
    let events = [Event::QuorumForgotLayout, Event::RestartedListed];
    for replicas in [2, 3] {
        let whole = RollbackScope {
            replicas,
            ..WAIT_FOR_ALL
        };
        let separate = RollbackScope {
            separate_servers: true,
            attempts: 2,
            ..whole
        };
        for scope in [whole, separate].into_iter().flat_map(both_modes) {
            clean(Guards::ALL, scope, &events);
        }
    }
}

// Without one rule.

/// 6.3: the older machine and the one that was removed agree that nothing happened.
#[test]
fn without_6_3_waiting_for_all_acknowledged_positions_are_issued_again() {
    for scope in both_modes(WHOLE_MACHINES) {
        caught(Guard::RestartedWaitForAll, &scope, ONE_LAYOUT, 4);
        caught(Guard::RestartedWaitForAll, &scope, END_ABOVE, 6);
    }
}

/// 6.3: the unit that was removed has not rebooted, and vouches for the term before that.
#[test]
fn without_6_3_reboots_a_restarted_unit_vouches_for_an_old_term() {
    for scope in both_modes(SAME_BOOT) {
        caught(Guard::RebootVoidsTrust, &scope, ONE_LAYOUT, 4);
        caught(Guard::RebootVoidsTrust, &scope, END_ABOVE, 6);
    }
}

/// 6.2b: all units answer, but not the only layout server that knows the newest layout.
#[test]
fn without_6_2b_promises_a_term_is_decided_again() {
    for scope in both_modes(SEPARATE_SERVERS) {
        caught(Guard::LaterTermNeedsPromise, &scope, ONE_LAYOUT, 4);
    }
}

/// 6.2b: an attempt that had to fail leaves the promise that lets the next one go on.
#[test]
fn without_6_2b_checks_a_proposer_believes_its_own_promise() {
    for scope in both_modes(SEPARATE_SERVERS) {
        caught(Guard::CheckPrecedesPrepare, &scope, ONE_LAYOUT, 5);
    }
}

/// 6.2b: a machine accepted a layout before it stopped, and the others decided another one.
#[test]
fn without_6_2b_checks_a_proposer_finishes_a_layout_that_had_lost() {
    for scope in both_modes(WAIT_FOR_ALL) {
        caught(Guard::CheckPrecedesFinishing, &scope, ONE_LAYOUT, 5);
    }
}

// Limits: a property fails with every rule in force.

/// The silent machine joined the chain after the copy, so the whole of the older chain answers.
#[test]
fn a_chain_that_moved_to_the_silent_machine_is_forgotten() {
    let scope = RollbackScope {
        replicas: 2,
        ..WHOLE_MACHINES
    };
    for scope in both_modes(scope) {
        fails(Guards::ALL, &scope, ONE_LAYOUT, 4);
        fails(Guards::ALL, &scope, END_ABOVE, 6);
    }
}

/// A layout server promised, and missed the decision. The copy is older than that change.
#[test]
fn a_promise_does_not_prove_that_its_term_is_undecided() {
    let scope = RollbackScope {
        separate_servers: true,
        ..INTERRUPTIONS
    };
    for scope in both_modes(scope) {
        fails(Guards::ALL, &scope, ONE_LAYOUT, 4);
    }
    for scope in both_modes(INTERRUPTIONS) {
        fails(Guards::ALL, &scope, ONE_LAYOUT, 5);
    }
}

/// A machine that was cut off has a unit that counts as complete.
#[test]
fn a_machine_that_kept_running_vouches_for_an_old_term() {
    let scope = RollbackScope {
        survivor: true,
        waits_for_all_servers: true,
        ..WHOLE_MACHINES
    };
    for scope in both_modes(scope) {
        fails(Guards::ALL, &scope, ONE_LAYOUT, 4);
        fails(Guards::ALL, &scope, END_ABOVE, 6);
    }
}
