//! Histories on three simulated machines, from a seed.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body as HttpBody;
use axum::http::Request as HttpRequest;
use futures_util::stream::{self, StreamExt};
use milonga_client::Log;
use milonga_etcd::{EtcdRoutes, Frontend, FrontendInfo};
use milonga_host::BoxFuture;
use serde_json::Value;
use tests::scenarios::three_machines::{SimulatedFrontend, ThreeMachines};
use tests::sim::run_test;
use tokio::sync::mpsc;
use tower::ServiceExt;

use super::{Answer, Body, Change, FrontEnds, History, Progress, Request, check, record};

/// Average pause of a client between two requests.
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone)]
struct EtcdOnMachine(EtcdRoutes);

impl SimulatedFrontend for EtcdOnMachine {
    fn open(log: &Log, number: usize) -> BoxFuture<'_, Result<Self, Box<dyn Error + Send + Sync>>> {
        let info = FrontendInfo {
            name: format!("front end {number}"),
            listeners: vec![milonga_wire::Listener::open(format!(
                "http://127.0.0.1:{number}"
            ))],
            stale_max: None,
            history_max: None,
            settings: [].into(),
        };
        Box::pin(async move {
            let opened = Frontend::open(log, "etcd", info).await?;
            Ok(Self(opened.routes(Router::new())))
        })
    }
}

impl FrontEnds for ThreeMachines<EtcdOnMachine> {
    fn count(&self) -> u64 {
        3
    }

    fn send(
        &self,
        front_end: u64,
        path: &'static str,
        request: &Value,
    ) -> BoxFuture<'static, Option<Body>> {
        let Some((EtcdOnMachine(routes), tasks)) = self.front_end(front_end as usize) else {
            return Box::pin(async { None });
        };
        let request = HttpRequest::post(format!("/v3/{path}"))
            .body(HttpBody::from(request.to_string()))
            .unwrap();

        let (connection, mut received) = mpsc::unbounded_channel();
        tasks.spawn(async move {
            let answer = routes.oneshot(request).await.unwrap();
            let mut chunks = answer.into_body().into_data_stream();
            while let Some(chunk) = chunks.next().await
                && connection.send(chunk.unwrap()).is_ok()
            {}
        });
        Box::pin(async {
            Some(stream::poll_fn(move |context| received.poll_recv(context)).boxed())
        })
    }
}

/// The history of clients during `seconds` of faults, and the hash of the run's trace.
fn history(seed: u64, seconds: u64) -> (History, u64) {
    run_test(seed, async |world| {
        let machines = Arc::new(ThreeMachines::<EtcdOnMachine>::start(&world).await);
        let (clock, time) = (world.clock(), Duration::from_secs(seconds));
        let (random, progress) = (world.random("clients"), Progress::default());

        let recorded = record(machines.clone(), clock, &random, (9, PAUSE), &progress);
        let faults = machines.harm(time);
        let end = async {
            clock.sleep(time).await;
            progress.stop();
        };
        tokio::join!(recorded, faults, end).0
    })
}

fn check_seeds(seeds: std::ops::Range<u64>, seconds: u64) {
    for seed in seeds {
        let (history, _) = history(seed, seconds);
        assert_eq!(check(&history), [""; 0], "seed {seed}");
        assert!(
            history.operations.len() > 500 && history.renewals.len() > 3,
            "seed {seed}"
        );
    }
}

/// ETCD-5 to ETCD-9, with lost messages and machines that die, stop, freeze and are cut off.
#[test]
fn histories_of_front_ends_that_die_are_sound() {
    check_seeds(1..4, 20);
}

#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn long_histories_of_keys_are_sound() {
    let first = std::env::var("MILONGA_HISTORY_SEED").map_or(10, |it| it.parse().unwrap());
    check_seeds(first..first + 12, 60);
}

/// SIM-1.
#[test]
fn a_history_of_keys_repeats_from_its_seed() {
    assert_eq!(history(5, 5).1, history(5, 5).1);
}

#[test]
fn broken_promises_are_found() {
    // Long enough for clients to see leases end.
    let (sound, _) = history(1, 20);
    assert_eq!(check(&sound), [""; 0]);
    let finds = |code: &str, breaks: &dyn Fn(&mut History)| {
        let mut broken = sound.clone();
        breaks(&mut broken);
        let found = check(&broken);
        let is_found = found.iter().any(|violation| violation.starts_with(code));
        assert!(is_found, "{code}: {found:?}");
    };
    let position = |is_it: fn(&Request, &Answer) -> bool| {
        let found = sound
            .operations
            .iter()
            .position(|done| is_it(&done.request, &done.answer));
        found.unwrap()
    };
    let put = position(|request, answer| {
        matches!((request, answer), (Request::Put(_), Answer::Done(..)))
    });
    let get = position(|_, answer| matches!(answer, Answer::Done(_, false, Some(_))));

    finds("ETCD-5", &|history| {
        history.operations[put].answer = Answer::Refused;
    });
    finds("ETCD-5", &|history| history.operations[put].key.push('?'));
    finds("ETCD-6", &|history| {
        if let Answer::Done(_, _, found) = &mut history.operations[get].answer {
            *found = None;
        }
    });
    finds("ETCD-7", &|history| {
        let last = history.operations.iter().map(|done| done.answered).max();
        history.operations[put].sent = last.unwrap().plus(Duration::from_secs(1));
    });
    finds("ETCD-8", &|history| {
        let last = history.operations.iter().map(|done| done.answered).max();
        for renewal in &mut history.renewals {
            renewal.sent = last.unwrap();
        }
    });
    finds("ETCD-9", &|history| drop(history.watched[1].remove(3)));
    finds("ETCD-9", &|history| {
        let twice: Change = history.watched[0][3].clone();
        history.watched[0].insert(3, twice);
    });
}
