//! Appends have stopped, and need all units of one machine. Those return in a single term (6.8b),
//! and the clients that wait for it do not hold it up.

use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{HealthReport, Layout, LayoutRequest, Request, Role, StreamId, TermCause};
use tokio::sync::Notify;

use super::rewind::{compare_and_rewind, rewind_and_list};
use crate::cluster::options::Options;
use crate::control::caretaking::{LayoutEdit, change};
use crate::control::change::drive::reconfigure;
use crate::control::health::ejection::eject_outliers;
use crate::control::tests::{dead, fill_up};
use crate::log::Log;
use crate::testing::{Cluster, Fault, Gate, once};

const SIBLINGS: [&str; 2] = ["m.unit-1", "m.unit-2"];

/// A control client that returns no unit by itself, and waits for slow calls.
fn patient_client(cluster: &Cluster) -> Log {
    let options = Options::default()
        .with_maintain(false)
        .with_call(Duration::from_secs(60));
    cluster.client_with(Role::Control, options)
}

/// Two chains that are left with one unit each. The [`SIBLINGS`] were removed first, and answer.
async fn stopped_cluster() -> (Cluster, Log, Layout) {
    let cluster = Cluster::new(2, 3, 1);
    let log = patient_client(&cluster);
    let first = cluster.layout();
    let tails = first.open_segment().chains.iter().map(|it| it.units[2]);
    let siblings = SIBLINGS.map(|name| cluster.add_unit(name));
    let edit = LayoutEdit {
        replace: tails.zip(siblings).collect(),
        ..LayoutEdit::default()
    };
    change(&log, &edit, "a test").await.unwrap();

    for failing in [SIBLINGS, ["u-01", "u-11"]] {
        fill_up(&log, 0, 4).await;
        cluster.heal();
        failing.iter().for_each(|unit| dead(&cluster, unit));
        reconfigure(&log, "a test", None).await.unwrap();
    }

    let stopped = cluster.layout();
    assert_eq!(stopped.replica_shortfall(), 2);
    cluster.forget();
    (cluster, log, stopped)
}

/// Returns the first sibling, and runs `meanwhile` while the next `verb` for `server` is held up.
/// The result is the layout after `stopped`.
async fn return_with_delay(
    (cluster, log, stopped): &(Cluster, Log, Layout),
    (server, verb): (&'static str, &'static str),
    meanwhile: impl Future<Output = ()>,
) -> Layout {
    let gate = Gate::new();
    cluster.rule(once(server, verb, Fault::Hold(gate.clone())));
    let delay = async {
        gate.arrived().await;
        meanwhile.await;
        gate.open();
    };

    let (returned, ()) = tokio::join!(biased; rewind_and_list(log, &stopped.removed[0]), delay);

    returned.unwrap().unwrap().layout.clone()
}

/// Regression: the loser of the race listed the first unit alone.
#[tokio::test(start_paused = true)]
async fn a_unit_that_another_client_has_rewound_returns_with_its_sibling() {
    let fixture @ (cluster, _, stopped) = &stopped_cluster().await;
    let rival = patient_client(cluster);
    let overtake = async {
        let rewound = Box::pin(compare_and_rewind(&rival, &stopped.removed[1])).await;
        assert!(rewound.unwrap().is_some());
    };

    let next = return_with_delay(fixture, (SIBLINGS[1], "rewind"), overtake).await;

    assert_eq!(next.replica_shortfall(), 0);
}

/// Regression: a client that met the seals made a term with the same servers in its place.
#[tokio::test(start_paused = true)]
async fn a_slow_term_that_ends_an_outage_is_not_outbid() {
    let fixture @ (cluster, log, stopped) = &stopped_cluster().await;
    let rival = patient_client(cluster);
    let compete = async {
        tokio::spawn(async move { reconfigure(&rival, "a test", None).await });
        log.pause(Duration::from_millis(1_500)).await;
    };

    let next = return_with_delay(fixture, ("u-00", "seal"), compete).await;

    let returned = TermCause::UnitReturned(stopped.removed[0].name.clone());
    assert_eq!(next.origin.cause, returned);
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
    assert!((1..=seconds).contains(&cluster.seen("u-00", "announce")));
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
    let (cluster, log, _) = stopped_cluster().await;
    let slow_appends = Notify::new();
    slow_appends.notify_one();

    let examination = eject_outliers(&log, &slow_appends);
    let clock = &log.host().clock;
    let _ = clock.within(Duration::from_secs(5), examination).await;

    assert_eq!(cluster.seen("u-00", "probe"), 0);
}
