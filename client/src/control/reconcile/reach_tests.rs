//! The only control client, which cannot reach a healthy server.

use std::time::Duration;

use milonga_wire::{HealthReport, Role, Term};

use crate::control::reconcile::appends::reconfigure;
use crate::control::tests::{dead, fill_up, numbers, open, records};
use crate::control::*;
use crate::log::Log;
use crate::testing::Cluster;

/// Drops everything that `log` sends to `servers` from now on.
fn cut_off(cluster: &Cluster, log: &Log, servers: &[&str]) {
    let name = log.caller().name.to_string();
    for server in servers {
        cluster.cut(&name, server);
    }
}

fn term(cluster: &Cluster) -> Term {
    cluster.layout().term
}

/// Checks that a writer appends without delay, and reads `before` records and its own.
async fn goes_on(cluster: &Cluster, before: u8) {
    let writer = cluster.client(Role::Trusted);
    let clock = &writer.host().clock;
    let began = clock.now();
    fill_up(&writer, before, before + 3).await;
    assert!(clock.now().since(began) < writer.options().call);
    assert_eq!(records(&writer).await, numbers(before + 3));
}

/// 6.2a, H29: u-02 failed, and this client cannot reach u-01, which is healthy. It makes no term,
/// which would lack u-01, and reports its trouble to the caretakers.
#[tokio::test(start_paused = true)]
async fn a_client_cut_off_from_one_unit_leaves_the_removal_of_another_to_a_caretaker() {
    let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
    let log = cluster.client(Role::Control);
    fill_up(&log, 0, 5).await;
    let before = term(&cluster);
    cut_off(&cluster, &log, &["u-01"]);
    dead(&cluster, "u-02");

    let caretaker = cluster.client(Role::Control);
    let (appended, ()) = tokio::join!(biased; log.append("later"), async {
        while !cluster.reports().iter().any(is_suspect) {
            log.host().clock.sleep(Duration::from_millis(50)).await;
        }
        assert_eq!((cluster.seen("", "seal"), term(&cluster)), (0, before));
        reconfigure(&caretaker, "a report", None).await.unwrap();
    });

    // The record itself needs u-01.
    assert!(appended.is_err(), "{appended:?}");
    assert_eq!(term(&cluster), before.next());
    assert_eq!(open(&cluster), ["u-00", "u-01"]);
}

fn is_suspect(report: &HealthReport) -> bool {
    matches!(report, HealthReport::Suspect { .. })
}

/// H29: the trouble of one client makes no term, and no server is sealed.
#[tokio::test(start_paused = true)]
async fn a_client_cut_off_from_a_healthy_server_makes_no_term() {
    for far in ["u-01", "q-0"] {
        let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
        let log = cluster.client(Role::Control);
        fill_up(&log, 0, 3).await;
        let before = term(&cluster);
        cut_off(&cluster, &log, &[far]);

        for _ in 0..3 {
            let unheard = reconfigure(&log, "a test", None).await;
            assert!(
                matches!(unheard, Err(ChangeError::Unconfirmed(_))),
                "{unheard:?}"
            );
        }

        assert_eq!(term(&cluster), before);
        assert_eq!(cluster.seen("", "seal"), 0);
        goes_on(&cluster, 3).await;
    }
}
