//! Appends have stopped for lack of units. The clients that wait do not add to the trouble.

use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{HealthReport, LayoutRequest, Request, Role, StreamId};
use tokio::sync::Notify;

use crate::cluster::options::Options;
use crate::control::caretaking::{LayoutEdit, change};
use crate::control::health::ejection::eject_outliers;
use crate::control::tests::{dead, fill_up};
use crate::log::Log;
use crate::testing::Cluster;

/// A chain that is left with one unit, since those that were to join it have failed.
async fn stopped_cluster() -> (Cluster, Log) {
    let cluster = Cluster::new(1, 3, 1);
    let log = cluster.client_with(Role::Control, Options::default().with_maintain(false));
    fill_up(&log, 0, 4).await;
    dead(&cluster, "u-01");
    dead(&cluster, "u-02");
    let edit = LayoutEdit {
        returning: 1,
        ..LayoutEdit::default()
    };
    change(&log, &edit, "a test").await.unwrap();

    assert_eq!(cluster.layout().replica_shortfall(), 1);
    cluster.forget();
    (cluster, log)
}

/// Begins an append at each tenth of a second, for five seconds. Each has its own stream, and so
/// its own batch. All fail at their deadline.
async fn append_in_vain(log: &Log) {
    let appends = (0..50).map(|number| async move {
        log.pause(Duration::from_millis(100) * number).await;
        let stream = StreamId::of_name(&format!("stream-{number}"));
        log.append_to("waits", &[stream]).await.unwrap_err();
    });
    join_all(appends).await;
}

/// Regression: the surveys of all waiting clients held up the return that they waited for.
#[tokio::test(start_paused = true)]
async fn appends_that_wait_for_units_share_one_check_a_second() {
    let (cluster, ..) = stopped_cluster().await;
    let log = cluster.client_with(Role::Control, Options::default().with_maintain(false));
    let began = log.host().clock.now();

    append_in_vain(&log).await;

    let seconds = log.host().clock.now().since(began).as_secs() as usize;
    assert!((1..=seconds).contains(&cluster.seen("q-0", "describe")));
}

/// Regression: on a busy machine the probes failed at times, and the sequencer was replaced.
#[tokio::test(start_paused = true)]
async fn a_sequencer_that_waits_for_units_is_no_suspect() {
    let (cluster, ..) = stopped_cluster().await;

    append_in_vain(&cluster.client(Role::Trusted)).await;

    let reports = cluster.count(|seen| {
        matches!(
            seen.request,
            Request::Layout(LayoutRequest::Report(HealthReport::Suspect { .. }))
        )
    });
    assert_eq!(reports, 0);
}

#[tokio::test(start_paused = true)]
async fn no_outlier_is_looked_for_while_appends_wait_for_units() {
    let (cluster, log) = stopped_cluster().await;
    let slow_appends = Notify::new();
    slow_appends.notify_one();

    let examination = eject_outliers(&log, &slow_appends);
    let clock = &log.host().clock;
    let _ = clock.within(Duration::from_secs(5), examination).await;

    assert_eq!(cluster.seen("u-00", "probe"), 0);
}
