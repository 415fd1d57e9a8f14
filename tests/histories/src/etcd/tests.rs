//! Histories on a cluster in memory, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body as HttpBody;
use axum::http::Request as HttpRequest;
use futures_util::stream::StreamExt;
use milonga_client::{Log, Options};
use milonga_etcd::{EtcdRoutes, Frontend, FrontendInfo, FrontendLimits};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Random};
use milonga_wire::Role;
use miniature::{Cluster, Fault};
use serde_json::Value;
use tower::ServiceExt;

use super::{Answer, Body, Change, FrontEnds, History, Progress, Request, check, record};

/// One message in so many is lost.
const LOST_ONE_IN: u64 = 300;
/// Average pause of a client between two requests.
const PAUSE: Duration = Duration::from_millis(50);

struct InMemory {
    cluster: Cluster,
    /// None: it has died.
    front_ends: Mutex<Vec<Option<EtcdRoutes>>>,
}

impl InMemory {
    async fn start(&self, front_end: usize) {
        let (host, caller) = self.cluster.connect(Role::Trusted);
        let log = Log::new(
            host,
            caller,
            vec![self.cluster.address()],
            Options::default(),
        );
        let info = FrontendInfo {
            name: format!("front end {front_end}"),
            client_urls: vec![format!("http://127.0.0.1:{front_end}")],
            stale_max: None,
            history_max: None,
            limits: FrontendLimits::default(),
        };
        let opened = loop {
            if let Ok(opened) = Frontend::open(&log, "etcd", info.clone()).await {
                break opened;
            }
        };
        self.front_ends.lock()[front_end] = Some(opened.routes(Router::new()));
    }
}

impl FrontEnds for InMemory {
    fn count(&self) -> u64 {
        self.front_ends.lock().len() as u64
    }

    fn send(
        &self,
        front_end: u64,
        path: &'static str,
        request: &Value,
    ) -> BoxFuture<'static, Option<Body>> {
        let routes = self.front_ends.lock()[front_end as usize].clone();
        let request = HttpRequest::post(format!("/v3/{path}"))
            .body(HttpBody::from(request.to_string()))
            .unwrap();
        Box::pin(async move {
            let answer = routes?.oneshot(request).await.unwrap();
            let chunks = answer.into_body().into_data_stream();
            Some(chunks.map(Result::unwrap).boxed())
        })
    }
}

async fn history(seed: u64, time: Duration) -> History {
    let random = Random::seeded(seed);
    let cluster = Cluster::with_writes(2, 2, 8, 1, seed.is_multiple_of(2));
    let clock = cluster.connect(Role::Trusted).0.clock;
    let front_ends = Arc::new(InMemory {
        cluster,
        front_ends: Mutex::new(vec![None; 3]),
    });
    for front_end in 0..3 {
        front_ends.start(front_end).await;
    }
    let losses = Random::seeded(random.next());
    front_ends
        .cluster
        .rule(move |_, _| match losses.below(LOST_ONE_IN) {
            0 => Some(Fault::LoseRequest),
            1 => Some(Fault::LoseReply),
            _ => None,
        });
    let progress = Progress::default();
    let deaths = async {
        let until = clock.now().plus(time);
        while clock.now() < until {
            clock.sleep(random.jittered(Duration::from_secs(3))).await;
            let front_end = random.below(3) as usize;
            front_ends.front_ends.lock()[front_end] = None;
            clock.sleep(random.jittered(Duration::from_secs(2))).await;
            front_ends.start(front_end).await;
        }
        front_ends.cluster.heal();
        progress.stop();
    };
    let recorded = record(front_ends.clone(), &clock, &random, (9, PAUSE), &progress);
    tokio::join!(recorded, deaths).0
}

/// ETCD-5 to ETCD-9, with lost messages and front ends that die.
#[tokio::test(start_paused = true)]
async fn histories_of_front_ends_that_die_are_sound() {
    for seed in 1..4 {
        let history = history(seed, Duration::from_secs(10)).await;
        let violations = check(&history);
        assert_eq!(violations, [""; 0], "seed {seed}");
        assert!(history.operations.len() > 500 && history.renewals.len() > 3);
    }
}

#[tokio::test(start_paused = true)]
async fn broken_promises_are_found() {
    let sound = history(1, Duration::from_secs(5)).await;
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
