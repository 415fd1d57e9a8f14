//! A cluster over three regions with slow links between them. Needs root, `ip` and TUN devices:
//! without them, each test prints `skipped` and passes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use milonga_client::{Log, Span};
use milonga_objects::{Map, Objects};
use serde_json::{Value, json};

use crate::support::link::{Slow, SlowLink};
use crate::support::load::{is_full, layout};
use crate::support::machines::{Machines, Placed};
use crate::support::net::Way;

/// Regions, with the round trip of each to the centre in milliseconds.
const REGIONS: [(&str, u32); 3] = [("eu", 10), ("us", 40), ("asia", 80)];
/// Each region is lost so often.
const LOSSES: usize = 7;

/// Appends of each client over lossy links, in each of `MILONGA_LOSSY_ROUNDS` rounds; one takes a
/// minute or two.
const LOSSY_APPENDS: u64 = 100;

/// Records of 32 KiB over the same links.
const LARGE_RECORDS: u64 = 10;

/// Measured operations of each kind.
const MEASURED: usize = 100;

/// Leases of the end, where they are tried.
const LEASES: &[&str] = &["--end-lease-ms", "500"];

/// Where the front ends for etcd's clients listen, each in its region.
const FRONT_END: &str = "127.0.0.1:2479";

/// A server of each kind in each region.
struct Regions {
    _links: Vec<SlowLink>,
    machines: Machines,
}

impl Regions {
    fn new() -> Option<Self> {
        Self::with_replicas(3, &[])
    }

    /// A chain with units in the first regions, and sequencers with `options`.
    fn with_replicas(replicas: usize, options: &'static [&'static str]) -> Option<Self> {
        let slow = |round_trip| Slow {
            delay: Duration::from_millis(u64::from(round_trip / 2)),
            ..Slow::default()
        };
        Self::behind(slow, replicas, options)
    }

    /// Puts each region behind the link that `slow` makes of its round trip.
    fn behind(
        slow: impl Fn(u32) -> Slow,
        replicas: usize,
        options: &'static [&'static str],
    ) -> Option<Self> {
        let servers = REGIONS.iter().flat_map(|(region, _)| {
            let kinds = [("layout", 7_001), ("sequencer", 7_002), ("logunit", 7_003)];
            kinds.map(|(role, port)| Placed {
                role,
                name: format!("{role}@{region}"),
                node: region,
                port,
                options: if role == "sequencer" { options } else { &[] },
            })
        });
        let machines = Machines::start(servers.collect(), &["office"])?;
        let links: Option<Vec<SlowLink>> = REGIONS
            .map(|(region, far)| machines.net.slow(region, slow(far)))
            .into_iter()
            .collect();
        let [layout, sequencers, units] =
            ["layout", "sequencer", "logunit"].map(|role| machines.addresses(role));
        let (sequencer, standbys) = sequencers.split_once(',').unwrap();
        let units: Vec<&str> = units.split(',').take(replicas).collect();
        let units = units.join(",");
        let init = ["cluster", "init", "--layout", &layout, "--chain", &units];
        let others = ["--sequencer", sequencer, "--standby", standbys];
        let init = |spread| machines.run(&[&init[..], &others, &["--spread", spread]].concat());
        init("region=3,zone=2").refused(1, &["logunit@us", "do not cover"]);
        init(&format!("region={replicas}")).done();
        Some(Self {
            machines,
            _links: links?,
        })
    }
}

/// The round trips are those of the links, and appends take what the farthest region takes.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn appends_wait_for_the_farthest_region_and_replica_reads_for_the_nearest() {
    let Some(Regions { machines, _links }) = Regions::new() else {
        return;
    };
    let status = machines.run(&["cluster", "status", "-o", "json"]);
    assert_eq!(status.done().json()["spread"], "region=3");
    let far = |from: &str| {
        let to = |(to, round_trip): (&str, u32)| if to == from { 0 } else { round_trip };
        let own = REGIONS.into_iter().find(|(region, _)| *region == from);
        let others = REGIONS.map(to).into_iter().max().unwrap();
        f64::from(own.map_or(0, |(_, round_trip)| round_trip) + others)
    };
    for (region, _) in REGIONS {
        let measured = machines.run_on(region, &["cluster", "latency", "-o", "json"]);
        let measured = measured.done().json();
        let append = measured["append_ms"].as_f64().unwrap();
        let replica_read = measured["replica_read_ms"].as_f64().unwrap();
        assert!(append >= far(region), "{region}: {measured}");
        assert!(replica_read < append, "{region}: {measured}");
        let shown = machines.run_on(region, &["cluster", "latency"]).done().out;
        let _ = writeln!(std::io::stderr(), "from {region}:\n{shown}");
    }
    machines.is_well();
}

/// Prints how long single operations take from each region, with three replicas, with two and
/// leases of the end, and in etcd with a member in each region, led from the first one. Without
/// `etcd`, its rows are missing.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn operations_from_each_region_beside_etcd() {
    for (replicas, options) in [(3, &[][..]), (2, LEASES)] {
        let Some(Regions {
            mut machines,
            _links,
        }) = Regions::with_replicas(replicas, options)
        else {
            return;
        };
        machines.serve_etcd(&REGIONS.map(|(region, _)| region), FRONT_END);
        let etcd = EtcdMembers::start(&machines);
        let _ = writeln!(
            std::io::stderr(),
            "{replicas} replicas, {options:?}; p50/p99 in ms of append, put, get, get at most 500 ms old; \
             of put, get and serializable get through a front end, and of etcd"
        );
        for (region, _) in REGIONS {
            let log = machines.client(region, "control");
            let map = Map::open(&Objects::new(&log), "compared").await.unwrap();
            let mut shown = format!("from {region}:");
            shown += &measured(&log, async || {
                log.append("x").await.unwrap();
            })
            .await;
            shown += &measured(&log, async || {
                map.put("k", "v").await.unwrap();
            })
            .await;
            shown += &measured(&log, async || drop(map.get(b"k").await.unwrap())).await;
            let recent = async || {
                let age = Duration::from_millis(500);
                let read = map.read_within(age, |state| state.get(b"k").is_some());
                assert!(read.await.unwrap());
            };
            shown += &measured(&log, recent).await;
            let member = etcd.as_ref().map(|etcd| etcd.connect(region));
            let front_end = EtcdMember::connect(&machines, region, FRONT_END);
            for mut server in [Some(front_end), member].into_iter().flatten() {
                shown += ";";
                let put = json!({"key": "aw==", "value": "dg=="});
                let get = json!({"key": "aw=="});
                let copy = json!({"key": "aw==", "serializable": true});
                for (verb, body) in [("put", &put), ("range", &get), ("range", &copy)] {
                    let path = format!("/v3/kv/{verb}");
                    shown += &measured(&log, async || drop(server.ask(&path, body))).await;
                }
            }
            let _ = writeln!(std::io::stderr(), "{shown}");
        }
    }
}

/// Repeats `operation`, and returns the median and the 99th percentile of its times in
/// milliseconds.
async fn measured(log: &Log, mut operation: impl AsyncFnMut()) -> String {
    let clock = &log.host().clock;
    let mut times = vec![];
    for number in 0..MEASURED + 5 {
        let began = clock.now();
        operation().await;
        // The first ones connect, and learn the round trips.
        if number >= 5 {
            times.push(clock.now().since(began).as_millis());
        }
    }
    times.sort_unstable();
    format!(
        " {}/{}",
        times[MEASURED / 2],
        times[MEASURED * 99 / 100 - 1]
    )
}

/// One etcd member in each region.
struct EtcdMembers<'a> {
    machines: &'a Machines,
    members: Vec<Child>,
    _dir: tempfile::TempDir,
}

impl Drop for EtcdMembers<'_> {
    fn drop(&mut self) {
        for member in &mut self.members {
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

impl<'a> EtcdMembers<'a> {
    fn start(machines: &'a Machines) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let url = |region, port| format!("http://{}:{port}", machines.net.host(region));
        let all = REGIONS.map(|(region, _)| format!("{region}={}", url(region, 2380)));
        let mut members = vec![];
        for (region, _) in REGIONS {
            let peer = url(region, 2380);
            let client = url(region, 2379);
            let mut command = Command::new("etcd");
            command.arg("--data-dir").arg(dir.path().join(region));
            command.args(["--name", region, "--initial-cluster", &all.join(",")]);
            command.args(["--listen-peer-urls", &peer]);
            command.args(["--initial-advertise-peer-urls", &peer]);
            command.args(["--listen-client-urls", &client]);
            command.args(["--advertise-client-urls", &client]);
            command.args(["--heartbeat-interval", "150", "--election-timeout", "1500"]);
            command.stdout(Stdio::null()).stderr(Stdio::null());
            members.push(machines.net.inside(region, || command.spawn()).ok()?);
        }
        let etcd = Self {
            machines,
            members,
            _dir: dir,
        };
        let first = REGIONS[0].0;
        let status = |region| {
            etcd.connect(region)
                .ask("/v3/maintenance/status", &json!({}))
        };
        let wanted = status(first)["header"]["member_id"].clone();
        while status(first)["leader"] != wanted {
            for (region, _) in REGIONS {
                let target = json!({"targetID": wanted});
                etcd.connect(region)
                    .ask("/v3/maintenance/transfer-leadership", &target);
            }
        }
        Some(etcd)
    }

    /// Connects to the member of `region` from there.
    fn connect(&self, region: &str) -> EtcdMember {
        let address = format!("{}:2379", self.machines.net.host(region));
        EtcdMember::connect(self.machines, region, &address)
    }
}

/// A connection to the JSON gateway of a member, or of a front end.
struct EtcdMember(BufReader<TcpStream>);

impl EtcdMember {
    /// Connects from `region`, once it answers.
    fn connect(machines: &Machines, region: &str, address: &str) -> Self {
        loop {
            if let Ok(stream) = machines.net.inside(region, || TcpStream::connect(address)) {
                stream.set_nodelay(true).unwrap();
                return Self(BufReader::new(stream));
            }
            std::thread::yield_now();
        }
    }

    fn ask(&mut self, path: &str, body: &Value) -> Value {
        let body = body.to_string();
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        self.0
            .get_mut()
            .write_all((head + &body).as_bytes())
            .unwrap();
        let mut length = 0;
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).unwrap();
            let line = line.trim().to_ascii_lowercase();
            if let Some(bytes) = line.strip_prefix("content-length:") {
                length = bytes.trim().parse().unwrap();
            } else if line.is_empty() {
                break;
            }
        }
        let mut answer = vec![0; length];
        self.0.read_exact(&mut answer).unwrap();
        serde_json::from_slice(&answer).unwrap()
    }
}

/// Each region is lost in turn: the others go on without an operator, and it comes back. Prints how
/// long nothing was appended.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn any_region_can_be_lost_and_come_back() {
    let Some(Regions { machines, _links }) = Regions::new() else {
        return;
    };
    let load = machines.load("office", 3);
    let reader = machines.client("office", "reader");
    let clock = reader.host().clock.clone();
    let mut stalls = vec![];
    for round in 1..=LOSSES {
        for (region, _) in REGIONS {
            load.goes_on(20).await;
            let start = clock.now();
            let cuts = [Way::From(region), Way::To(region)];
            cuts.iter().for_each(|cut| machines.net.cut(*cut));
            // One append of each client may have been acknowledged already.
            load.goes_on(2).await;
            stalls.push(clock.now().since(start).as_millis());
            load.goes_on(20).await;
            cuts.iter().for_each(|cut| machines.net.reconfigure(*cut));
            // At first, units return by themselves, once they have answered for a minute.
            if round > 1 {
                machines
                    .run(&["cluster", "heal", "--wait", "--deadline", "60s"])
                    .done();
            }
            layout(&reader, &format!("{region} is back"), is_full).await;
        }
    }
    let outcomes = load.stop();
    machines.is_well();
    outcomes.all_acknowledged();
    outcomes.is_all_of(&reader).await;
    stalls.sort_unstable();
    let _ = writeln!(std::io::stderr(), "appends stalled for, in ms: {stalls:?}");
}

/// Timeouts follow the network: 300 ms between all regions, and every twentieth packet lost.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_slow_and_lossy_network_removes_no_server() {
    let slow = |_| Slow {
        delay: Duration::from_millis(75),
        jitter: Duration::from_millis(15),
        lost: 25,
    };
    let Some(Regions { machines, _links }) = Regions::behind(slow, 3, &[]) else {
        return;
    };
    let before = machines.layouts();
    let load = machines.load("office", 3);
    let rounds = std::env::var("MILONGA_LOSSY_ROUNDS");
    for _ in 0..rounds.map_or(1, |rounds| rounds.parse().unwrap()) {
        load.goes_on(LOSSY_APPENDS).await;
    }
    let outcomes = load.stop();
    outcomes.all_acknowledged();
    let reader = machines.client("office", "reader");
    outcomes.is_all_of(&reader).await;
    // More than such a link carries within the timeout of one call.
    let writer = machines.client("office", "control");
    let end = writer.end().await.unwrap().counter;
    for _ in 0..LARGE_RECORDS {
        writer.append(vec![7; 32 << 10]).await.unwrap();
    }
    let span = Span::new(end, end.plus(LARGE_RECORDS));
    let read = reader.read_range(span).await.unwrap();
    let sizes = read.iter().filter_map(|entry| Some(entry.payload()?.len()));
    assert_eq!(sizes.sum::<usize>(), LARGE_RECORDS as usize * (32 << 10));
    assert_eq!(machines.layouts(), before);
}
