//! Damaged and extreme requests of every served version, beside a client that behaves.
//!
//! - KAFKA-88 Any request gets a response or a closed connection in bounded time. It causes no
//!   panic, takes memory in proportion to its size, and harms no client of other topics and groups.

pub(super) mod requests;
pub(super) mod targets;

use std::cell::Cell;
use std::sync::Once;

use milonga_host::Random;
use milonga_store::topics::config::shown_settings::show_topic;
use tokio::runtime::Runtime;

use self::requests::{Changes, all_changes, generate};
use super::client::{exchange_over, response_body, with_header, write_request};
use super::*;
use crate::protocol::fuzzing::tests::mutate;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;

/// A little more than the longest wait of a fetch.
const ANSWER_MAX: Duration = Duration::from_secs(70);
/// Memory for any request, and for each of its bytes. The log's servers and disks count, too.
const FIXED_BYTES: u64 = 2 << 20;
const EXPANSION_MAX: u64 = 32;
/// Requests that are refused even if they are valid.
const ALWAYS_REFUSED: [ApiKey; 5] = [
    ApiKey::SaslHandshake,
    ApiKey::SaslAuthenticate,
    ApiKey::ElectLeaders,
    ApiKey::AlterPartitionReassignments,
    ApiKey::DescribeUserScramCredentials,
];

/// Otherwise the other tests would not get past the first checks. If a new request fails here,
/// give it its values in `requests.rs` and `targets.rs`.
#[test]
fn generated_requests_are_valid_without_changes() {
    let mut bench = TestBench::new();
    let mut refused = vec![];
    for &api in ApiKey::ALL.iter().filter(|it| !ALWAYS_REFUSED.contains(it)) {
        for version in api.versions() {
            let response = bench.request(api, version, &vec![]).unwrap();
            if response
                .split("error_code: ")
                .skip(1)
                .any(|it| !it.starts_with('0'))
            {
                refused.push((version, response));
            }
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
}

/// KAFKA-88. Each extreme goes to one of the versions that have its field.
#[test]
fn extreme_values_harm_no_other_client() {
    for apis in ApiKey::ALL.chunks(8) {
        let mut bench = TestBench::new();
        for &api in apis {
            for (number, (changes, versions)) in cases_of(api).iter().enumerate() {
                bench.request(api, versions[number % versions.len()], changes);
            }
        }
        bench.finish();
    }
}

/// KAFKA-88.
#[test]
fn damaged_frames_harm_no_other_client() {
    let mut bench = TestBench::new();
    for &api in ApiKey::ALL {
        for version in api.versions() {
            bench.send_damaged(api, version, 4);
        }
    }
    bench.finish();
}

/// KAFKA-1. Regression: four bytes reserved 100 MiB for as long as their connection was open.
#[test]
fn the_length_of_a_frame_reserves_no_memory() {
    let mut bench = TestBench::new();
    for sent_bytes in [0, 100_000] {
        let mut frame = (100_u32 << 20).to_be_bytes().to_vec();
        frame.resize(4 + sent_bytes, 0);
        bench.send("an unfinished frame", &frame);
    }
    bench.finish();
}

/// KAFKA-88. These numbers are texts in a request, and only writes and cleanups compute with them.
#[test]
fn extreme_settings_harm_no_other_client() {
    let bench = TestBench::new();
    let front = &bench.front;
    bench.runtime.block_on(async {
        for value in [i64::MIN, -1, 0, i64::MAX] {
            for setting in show_topic(&BTreeMap::new()) {
                let topic = format!("{}{value}", setting.name);
                let settings = [
                    ("cleanup.policy".to_owned(), "compact,delete".to_owned()),
                    (setting.name.to_owned(), value.to_string()),
                ];
                if front
                    .topics()
                    .create(&topic, None, settings.into())
                    .await
                    .is_err()
                {
                    continue;
                }
                for time_ms in [i64::MIN, 0, i64::MAX] {
                    let record = TopicRecord {
                        time_ms,
                        ..TopicRecord::new("k", "v")
                    };
                    exchange(
                        front,
                        12,
                        write_request(None, &topic, 0, of_records(&[record])),
                    )
                    .await;
                }
            }
        }
    });
    bench.finish();
}

/// KAFKA-88.
#[test]
#[ignore = "slow: `.ci/nightly` runs it"]
fn each_version_bears_all_extremes_some_pairs_and_much_damage() {
    for &api in ApiKey::ALL {
        for version in api.versions() {
            let mut bench = TestBench::new();
            let all = all_changes(&api.request_shape(version));
            for changes in &all {
                let other = &all[bench.random.below(all.len() as u64) as usize];
                bench.request(api, version, changes);
                // Long lists of long values would only be large.
                let other = other.iter().filter(|it| !it.1.is_large());
                bench.request(
                    api,
                    version,
                    &changes.iter().chain(other).cloned().collect(),
                );
            }
            bench.send_damaged(api, version, 50);
            bench.finish();
        }
    }
}

/// All changes of a request, each with the versions that have its fields.
fn cases_of(api: ApiKey) -> BTreeMap<Changes, Vec<i16>> {
    let mut cases = BTreeMap::<_, Vec<_>>::new();
    for version in api.versions() {
        for changes in all_changes(&api.request_shape(version)) {
            cases.entry(changes).or_default().push(version);
        }
    }
    cases
}

/// A front end with a good client.
struct TestBench {
    cluster: Cluster,
    front: Frontend,
    good: GoodClient,
    random: Random,
    violations: Vec<String>,
    runtime: Runtime,
}

impl TestBench {
    fn new() -> Self {
        record_panics();
        let runtime = paused_runtime();
        let (cluster, good, front) = runtime.block_on(async {
            let cluster = Cluster::new(1, 1, 8, 1);
            let front = front_end(&cluster, 1).await;
            let allowed = [("errors.deadletterqueue.group.enable".into(), "true".into())];
            front
                .topics()
                .create("dlq.t", None, allowed.into())
                .await
                .unwrap();
            create_forever(&front, "t").await;
            write(&front, "t", batch(PLAIN, 0, &["a", "b"]))
                .await
                .unwrap();
            (cluster, GoodClient::new(&front).await, front)
        });
        Self {
            cluster,
            front,
            good,
            random: Random::seeded(1),
            violations: vec![],
            runtime,
        }
    }

    fn generate(&self, api: ApiKey, version: i16, changes: &Changes) -> Vec<u8> {
        let name = format!("name-{}", self.random.next());
        let targets = self
            .runtime
            .block_on(targets::prepare(&self.front, api, name));
        with_length(&generate(api, version, &targets, changes))
    }

    /// Returns the response as a text, if there is one.
    fn request(&mut self, api: ApiKey, version: i16, changes: &Changes) -> Option<String> {
        let case = format!("{api:?} {version} {changes:?}");
        let mut received = Reader::new(self.send(&case, &self.generate(api, version, changes)));
        // The last response is for the request that `send` adds.
        let (response, _) = (received.bytes().ok()?, received.bytes().ok()?);
        let mut response = response_body(api, version, response.slice(4..));
        Some(api.show_response(&mut response, version).expect(&case))
    }

    fn send_damaged(&mut self, api: ApiKey, version: i16, count: usize) {
        let valid = self.generate(api, version, &vec![]);
        for _ in 0..count {
            // Most damage spares the length and the header, or it would not reach a handler.
            let spared = [0, 4, 15, 15, 15][self.random.below(5) as usize];
            let mut damaged = valid[spared..].to_vec();
            mutate(&mut damaged, &self.random);
            if spared > 0 {
                damaged = with_length(&[&valid[4..spared], &damaged].concat());
            }
            self.send(&format!("{api:?} {version} {damaged:02x?}"), &damaged);
        }
    }

    /// Sends bytes over a new connection while the good client works. Returns all that comes back.
    fn send(&mut self, case: &str, bytes: &[u8]) -> Bytes {
        self.cluster.forget();
        let mut received = None;
        let memory = allocation_counter::measure(|| {
            let clock = self.front.namespace().clock();
            received = self.runtime.block_on(async {
                let sent = clock.within(ANSWER_MAX, send_and_close(&self.front, bytes));
                self.good.work_beside(case, sent).await.ok()
            });
        });
        let is_large = memory.bytes_max > FIXED_BYTES + EXPANSION_MAX * bytes.len() as u64;
        for (is_violated, what) in [
            (HAS_PANICKED.take(), "a panic".to_owned()),
            (received.is_none(), "no answer".to_owned()),
            (is_large, format!("{} bytes of memory", memory.bytes_max)),
        ] {
            self.violations
                .extend(is_violated.then(|| format!("{case}: {what}")));
        }
        received.unwrap_or_default()
    }

    /// Lets timeouts, cleanups and another front end meet all that the requests have left.
    fn finish(mut self) {
        self.runtime.block_on(async {
            let wait = self.front.namespace().clock().sleep(SECOND * 30);
            self.good.work_beside("a cleanup", wait).await;
            let other = front_end(&self.cluster, 2).await;
            assert_eq!(read_all(&other, "good", 0).await.0.len(), self.good.written);
        });
        assert!(!HAS_PANICKED.take(), "KAFKA-88: a panic in the background");
        assert!(
            self.violations.is_empty(),
            "KAFKA-88: {:#?}",
            self.violations
        );
    }
}

/// A producer and member of a group, which keeps one connection.
struct GoodClient {
    clock: milonga_host::Clock,
    connection: DuplexStream,
    epoch: i32,
    written: usize,
}

impl GoodClient {
    async fn new(front: &Frontend) -> Self {
        create_forever(front, "good").await;
        Self {
            clock: front.namespace().clock().clone(),
            connection: connection_to(front),
            epoch: targets::join_consumers(front, "good", "good").await,
            written: 0,
        }
    }

    async fn work_beside<T>(&mut self, case: &str, other: impl Future<Output = T>) -> T {
        let clock = self.clock.clone();
        let mut other = Box::pin(other);
        loop {
            let (ended, worked) = tokio::join!(
                clock.within(SECOND * 5, &mut other),
                clock.within(SECOND, self.work()),
            );
            assert!(
                matches!(worked, Ok(Ok([0, 0]))),
                "KAFKA-88: {worked:?} beside {case}"
            );
            if let Ok(output) = ended {
                return output;
            }
        }
    }

    /// Returns the error codes of a write and of a heartbeat.
    async fn work(&mut self) -> std::io::Result<[i16; 2]> {
        let write = write_request(None, "good", 0, batch(PLAIN, 0, &["a"]));
        let beat = ConsumerGroupHeartbeatRequest {
            group_id: "good".to_owned(),
            member_id: "m".to_owned(),
            member_epoch: self.epoch,
            ..Default::default()
        };
        let written = exchange_over(&mut self.connection, 12, &write).await?;
        let alive = exchange_over(&mut self.connection, 1, &beat).await?;
        self.written += 1;
        Ok([written.topics[0].partitions[0].error_code, alive.error_code])
    }
}

async fn create_forever(front: &Frontend, topic: &str) {
    let settings = [("retention.ms".into(), "-1".into())].into();
    front.topics().create(topic, None, settings).await.unwrap();
}

/// Adds a valid request, before which a connection finishes its writes.
async fn send_and_close(front: &Frontend, bytes: &[u8]) -> Bytes {
    let mut client = connection_to(front);
    let last = with_length(&with_header(ApiKey::ApiVersions, 0, &[]));
    let _ = client.write_all(&[bytes, &last].concat()).await;
    client.shutdown().await.unwrap();
    let mut received = vec![];
    client.read_to_end(&mut received).await.unwrap();
    received.into()
}

fn with_length(frame: &[u8]) -> Vec<u8> {
    [&(frame.len() as u32).to_be_bytes(), frame].concat()
}

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// The runtime would hide a panic in the task of a connection, or in the background.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            report(panic);
        }));
    });
    HAS_PANICKED.set(false);
}
