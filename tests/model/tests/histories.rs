//! Machines that start from any earlier state of their directories, with both kinds of writes.
//!
//! Numbers are those of the rules in docs/design/protocol.md.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::histories::HistoryScope;
use model::property::{AGREEMENT, ONE_COPY, ONE_HISTORY};
use model::witness::Event;

fn scopes() -> [HistoryScope; 2] {
    [false, true].map(|parallel| HistoryScope {
        terms: 5,
        positions: 2,
        parallel,
    })
}

#[test]
fn an_old_directory_changes_nothing_that_the_cluster_has_acknowledged() {
    for scope in scopes() {
        clean(Guards::ALL, scope, &[Event::HistorySetAside]);
    }
}

/// 6.11: the copy makes more terms than the cluster has.
#[test]
fn without_6_11_clients_follow_the_highest_term() {
    for scope in scopes() {
        caught(Guard::ClientKeepsHistory, &scope, ONE_HISTORY, 6);
    }
}

/// 6.11: term 2 is taken on top of another term 1.
#[test]
fn without_6_11_a_layout_server_joins_two_histories() {
    for scope in scopes() {
        caught(Guard::LayoutsAreChained, &scope, ONE_HISTORY, 5);
    }
}

/// 6.11: the unit has a record wherever the log has one.
#[test]
fn without_6_11_a_unit_returns_with_other_records() {
    for scope in scopes() {
        caught(Guard::UnitProvesRecords, &scope, AGREEMENT, 7);
    }
}

/// 6.10: one machine is back just when the next has gone.
#[test]
fn without_6_10_a_machine_gets_a_second_copy() {
    for scope in scopes() {
        caught(Guard::OwnCopyComesFirst, &scope, ONE_COPY, 4);
    }
}
