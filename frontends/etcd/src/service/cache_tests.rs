//! Front ends whose keys exceed their memory, through kills, power cuts and damage.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_host::{CacheDisk, Host, MemoryDisk};
use milonga_wire::{Role, StreamTrim};
use miniature::Cluster;

use super::access::Access::Full;
use super::testing::{frontend, info};
use crate::Frontend;
use crate::protocol::{PutRequest, RangeRequest};

const KEYS: u8 = 100;
const VALUE_BYTES: usize = 4_000;

/// A machine with 2 MiB of memory.
struct SmallMachine {
    disk: MemoryDisk,
    written: Arc<AtomicU64>,
    /// The writes after which the disk refuses all.
    writes_left: Arc<AtomicU64>,
}

impl SmallMachine {
    fn new() -> Self {
        let (disk, written) = (MemoryDisk::new(1 << 30), Arc::<AtomicU64>::default());
        let writes_left = Arc::new(AtomicU64::new(u64::MAX));
        let (counted, left) = (Arc::clone(&written), Arc::clone(&writes_left));
        disk.set_faults(Some(Box::new(move |operation| {
            if left.load(Ordering::Relaxed) == 0 {
                return OperationOutcome::Fail(ErrorKind::Other);
            }
            if let DiskOperation::Write { len, .. } = operation {
                left.fetch_sub(1, Ordering::Relaxed);
                counted.fetch_add(*len, Ordering::Relaxed);
            }
            OperationOutcome::Done
        })));
        Self {
            disk,
            written,
            writes_left,
        }
    }

    /// Starts a front end. Also returns true if that has written all values again.
    async fn start(&self, cluster: &Cluster) -> (Frontend, bool) {
        let (host, caller) = cluster.connect(Role::Trusted);
        let cache = CacheDisk::new(self.disk.attach(), 2 << 20, host.random.clone());
        let cache = Some(cache.kept_for("etcd"));
        let addresses = vec![cluster.address()];
        let log = Log::new(
            Host { cache, ..host },
            caller,
            addresses,
            Options::default(),
        );

        self.written.store(0, Ordering::Relaxed);
        let front = Frontend::open(&log, "etcd", info()).await.unwrap();
        let written = self.written.load(Ordering::Relaxed);
        (front, written as usize > usize::from(KEYS) * VALUE_BYTES)
    }

    /// Kills a front end that has all keys with the value `fill` in its checkpoint.
    async fn fill_and_kill(&self, cluster: &Cluster, fill: u8) {
        let (front, _) = self.start(cluster).await;
        put_keys(&front, 0..KEYS, fill).await;
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(12))
            .await;
        self.kill(front);
    }

    fn kill(&self, front: Frontend) {
        front.replica.host().tasks.abort_all();
        self.disk.kill();
    }
}

async fn put_keys(front: &Frontend, keys: std::ops::Range<u8>, fill: u8) {
    for key in keys {
        let put = PutRequest {
            key: vec![b'k', key].into(),
            value: vec![fill; VALUE_BYTES].into(),
            ..PutRequest::default()
        };
        front.keys.clone().put(Full, put).await.unwrap();
    }
}

/// The byte of which each value consists.
async fn fills(front: Frontend) -> Vec<u8> {
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let kvs = front.keys.clone().range(Full, all).await.unwrap().kvs;
    assert!(
        kvs.iter()
            .all(|kv| kv.value == vec![kv.value[0]; VALUE_BYTES])
    );
    kvs.iter().map(|kv| kv.value[0]).collect()
}

fn cluster() -> Cluster {
    Cluster::new(1, 1, 8, 1)
}

#[tokio::test(start_paused = true)]
async fn a_killed_front_end_goes_on_from_its_checkpoint() {
    let (cluster, machine) = (cluster(), SmallMachine::new());
    machine.fill_and_kill(&cluster, 1).await;
    put_keys(&frontend(&cluster).await, 0..1, 2).await;

    let (front, is_rebuilt) = machine.start(&cluster).await;

    assert!(!is_rebuilt);
    assert_eq!(fills(front).await, [&[2][..], &[1; 99]].concat());
}

/// The disk refuses all from some write on, as it does for a process that has ended there.
#[tokio::test(start_paused = true)]
async fn a_kill_during_a_flush_or_a_checkpoint_leaves_the_last_checkpoint() {
    for writes in [1, 3, 8, 13, 21, 34, 55] {
        let (cluster, machine) = (cluster(), SmallMachine::new());
        machine.fill_and_kill(&cluster, 1).await;
        let (front, _) = machine.start(&cluster).await;
        machine.writes_left.store(writes, Ordering::Relaxed);
        put_keys(&frontend(&cluster).await, 0..10, 2).await;
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(12))
            .await;
        assert_eq!(machine.writes_left.swap(u64::MAX, Ordering::Relaxed), 0);
        machine.kill(front);

        let (front, is_rebuilt) = machine.start(&cluster).await;

        assert!(!is_rebuilt, "{writes}");
        assert_eq!(fills(front).await, [&[2; 10][..], &[1; 90]].concat());
    }
}

/// The file is never synced, so any of its sectors may be old.
#[tokio::test(start_paused = true)]
async fn after_a_power_cut_the_cache_is_used_only_if_it_is_whole() {
    for lost_every in [u64::MAX, 2, 61] {
        let (cluster, machine) = (cluster(), SmallMachine::new());
        machine.fill_and_kill(&cluster, 1).await;
        let name = machine.disk.names().remove(0);
        machine.disk.attach().open(&name).unwrap().sync().unwrap();
        machine.fill_and_kill(&cluster, 2).await;
        // Whole blocks, and their sums with them or not.
        let mut survives = |_: &str, sector| sector / 8 % lost_every != lost_every - 1;
        machine.disk.crash(usize::MAX, &mut survives);

        let (front, is_rebuilt) = machine.start(&cluster).await;

        assert_eq!(is_rebuilt, lost_every != u64::MAX);
        assert_eq!(fills(front).await, [2; 100]);
    }
}

/// CACHE-1.
#[tokio::test(start_paused = true)]
async fn a_changed_bit_fails_a_read_and_the_keys_are_loaded_again() {
    let (cluster, machine) = (cluster(), SmallMachine::new());
    machine.fill_and_kill(&cluster, 7).await;
    let (front, _) = machine.start(&cluster).await;
    let name = machine.disk.names().remove(0);
    let bytes = machine.disk.bytes(&name).unwrap();
    for (block, content) in (0..).zip(bytes.chunks(4_096)) {
        if content[100..200] == [7; 100] {
            machine.disk.flip(&name, block * 4_096 + 100, 1);
        }
    }

    let first = tokio::spawn(fills(front.clone())).await;

    let why = first
        .unwrap_err()
        .into_panic()
        .downcast::<String>()
        .unwrap();
    assert!(why.contains("wrong checksum"), "{why}");
    assert_eq!(fills(front).await, [7; 100]);
}

/// CACHE-2. Both logs have the same id and the same positions, as after a copy of old directories.
#[tokio::test(start_paused = true)]
async fn a_checkpoint_of_another_history_is_not_used() {
    let machine = SmallMachine::new();
    machine.fill_and_kill(&cluster(), 1).await;
    let other = cluster();
    drop(other.connect(Role::Reader));
    let writer = frontend(&other).await;
    for fill in [2, 3] {
        put_keys(&writer, 0..KEYS / 2, fill).await;
    }
    put_keys(&writer, 0..KEYS / 2, 4).await;

    let (front, _) = machine.start(&other).await;

    assert_eq!(fills(front).await, [4; 50]);
}

/// CACHE-2. The snapshot passes through the disks of its writer and of its reader.
#[tokio::test(start_paused = true)]
async fn a_front_end_that_a_trim_has_overtaken_loads_the_snapshot() {
    let (cluster, machine) = (cluster(), SmallMachine::new());
    machine.fill_and_kill(&cluster, 1).await;
    let (writer, _) = SmallMachine::new().start(&cluster).await;
    put_keys(&writer, 0..KEYS, 2).await;
    let view = writer.replica.view();
    let trim = StreamTrim {
        stream: view.stream(),
        to: view.snapshot().await.unwrap().as_of,
    };
    let (host, caller) = cluster.connect(Role::Control);
    let admin = Log::new(host, caller, vec![cluster.address()], Options::default());
    admin.trim_streams(&[trim]).await.unwrap();

    let (front, is_rebuilt) = machine.start(&cluster).await;

    assert!(is_rebuilt);
    assert_eq!(fills(front).await, [2; 100]);
}

#[tokio::test(start_paused = true)]
async fn the_file_of_a_removed_keyspace_is_deleted() {
    let (cluster, machine) = (cluster(), SmallMachine::new());
    machine.fill_and_kill(&cluster, 1).await;
    let other = frontend(&cluster).await;
    other.replica.view().objects().remove("etcd").await.unwrap();

    machine.start(&cluster).await;

    assert!(machine.disk.names().is_empty());
}
