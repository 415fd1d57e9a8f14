//! Replay that passes own writes in progress.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_host::Random;
use milonga_wire::{Position, Role, SpaceClass, StreamId};
use tokio::task::JoinHandle;

use crate::codec::{TransactionPlace, WideId};
use crate::replay::wide_inputs::PassedHold;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::wide::groups::GroupHold;
use crate::{ImageError, ImageReader, ImageWriter, Object, Objects, PlayError, View, Writes};

/// Far less than a reader waits at a hole.
const MOMENT: Duration = Duration::from_millis(40);

/// Lists its updates. Each `N` is another kind.
#[derive(Default)]
struct List<const N: usize = 0>(Vec<u8>);

impl<const N: usize> Object for List<N> {
    const KIND: &'static str = ["list", "other list"][N];
    const MAY_LAG: bool = true;
    type Update = u8;
    type Outcome = usize;

    fn apply(&mut self, _: Position, update: u8) -> usize {
        self.0.push(update);
        self.0.len()
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self(from.read_required()?))
    }
}

fn open_unsynced(cluster: &Cluster) -> [View<List>; 2] {
    let objects = Objects::new(&cluster.client(Role::Trusted));
    ["bulk", "small"].map(|it| objects.host(StreamId::of_name(it)))
}

async fn open(cluster: &Cluster) -> [View<List>; 2] {
    let views = open_unsynced(cluster);
    views[0].objects().sync().await.unwrap();
    views
}

fn local<const N: usize>(view: &View<List<N>>) -> Vec<u8> {
    view.read_local(|it| it.0.clone()).unwrap()
}

/// A process whose write of 1 and 2 to `bulk` is held at the tail of the chain, and was passed.
struct Lagging {
    cluster: Cluster,
    bulk: View<List>,
    small: View<List>,
    gate: Gate,
    write: JoinHandle<Vec<usize>>,
}

impl Lagging {
    async fn new() -> Self {
        Self::held_at("u-01").await
    }

    async fn held_at(unit: &'static str) -> Self {
        // A later term may issue the two unused positions again.
        let process = Self::not_yet_passed(unit, async |it| {
            it.burn(2, &[]);
        })
        .await;
        process.small.sync().await.unwrap();
        assert_eq!(local(&process.bulk), []);
        process
    }

    async fn not_yet_passed(unit: &'static str, before: impl AsyncFnOnce(&Cluster)) -> Self {
        let cluster = Cluster::new(1, 2, 8);
        let [bulk, small] = open(&cluster).await;
        before(&cluster).await;
        let gate = Gate::new();
        cluster.rule(once(unit, "write", Fault::Hold(gate.clone())));

        let view = bulk.clone();
        let write = tokio::spawn(async move {
            let records = [1, 2].map(|it| view.record(&it).unwrap());
            let results = view.update_batch(&records, SpaceClass::Bulk).await;
            results.into_iter().map(|it| it.unwrap().1).collect()
        });
        gate.arrived().await;

        Self {
            cluster,
            bulk,
            small,
            gate,
            write,
        }
    }

    /// Checks that `operation` waits for the write, and returns its result.
    async fn after_write<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = Box::pin(operation);
        let early = self
            .bulk
            .log()
            .host()
            .clock
            .within(MOMENT, &mut operation)
            .await;
        assert!(early.is_err());

        self.gate.open();
        operation.await
    }

    /// Checks that this process has the same states as a new one, and returns that of `bulk`.
    async fn agreed(&self) -> Vec<u8> {
        self.bulk.objects().sync().await.unwrap();
        let expected = open(&self.cluster).await.map(|it| local(&it));
        assert_eq!([&self.bulk, &self.small].map(local), expected);
        local(&self.bulk)
    }
}

/// LAG-1. Regression: a commit of offsets waited for all the batches of its front end's producers.
#[tokio::test(start_paused = true)]
async fn other_objects_are_updated_while_a_write_is_in_progress() {
    let process = Lagging::new().await;

    let (position, _) = process.small.update(&7).await.unwrap();

    assert_eq!(local(&process.bulk), []);
    assert!(process.bulk.played() < position && position < process.small.played());
    let reads = process.cluster.seen("u", "read");
    process.gate.open();
    assert_eq!(process.write.await.unwrap(), [1, 2]);
    assert_eq!(process.cluster.seen("u", "read"), reads);
}

/// LAG-1: no caller is left to apply the records.
#[tokio::test(start_paused = true)]
async fn a_cancelled_write_is_resolved_by_the_next_sync_of_any_object() {
    let process = Lagging::new().await;

    process.write.abort();
    process.small.sync().await.unwrap();

    assert_eq!(local(&process.bulk), [1, 2]);
}

/// LAG-2.
#[tokio::test(start_paused = true)]
async fn a_later_record_of_the_stream_waits_for_the_passed_write() {
    let process = Lagging::new().await;
    process.bulk.append(&3).await.unwrap();

    process.after_write(process.small.update(&7)).await.unwrap();

    assert_eq!(process.agreed().await, [1, 2, 3]);
}

/// LAG-2.
#[tokio::test(start_paused = true)]
async fn another_object_of_the_stream_gets_the_passed_write_once() {
    let process = Lagging::new().await;
    let other = process
        .bulk
        .objects()
        .host::<List<1>>(process.bulk.stream());

    other.sync().await.unwrap();

    assert_eq!(process.agreed().await, [1, 2]);
    assert_eq!(local(&other), [1, 2]);
}

/// LAG-2. The new term keeps the records if the head has them. If not, it fills their positions, or
/// issues them again, to either stream.
#[tokio::test(start_paused = true)]
async fn a_passed_write_is_applied_once_after_a_change_of_term() {
    for unit in ["u-00", "u-01"] {
        for (before, after) in [(0, 0), (0, 1), (0, 3), (1, 0), (1, 3)] {
            let mut process = Lagging::held_at(unit).await;
            for _ in 0..before {
                process.small.update(&7).await.unwrap();
            }

            process.cluster.restart_sequencer("q-0");
            process.cluster.next_term().await;
            for view in open(&process.cluster)
                .await
                .iter()
                .rev()
                .cycle()
                .take(after)
            {
                view.append(&8).await.unwrap();
            }
            process.small.sync().await.unwrap();
            process.gate.open();
            (&mut process.write).await.unwrap();

            let mut own = process.agreed().await;
            own.retain(|it| *it != 8);
            assert_eq!(own, [1, 2], "{unit}, {before}, {after}");
        }
    }
}

/// LAG-2: after a cancelled read, the write would be applied before a transaction below it.
#[tokio::test(start_paused = true)]
async fn no_write_is_passed_behind_the_hold_of_a_wide_transaction() {
    let process = Lagging::not_yet_passed("u-01", async |_| {}).await;
    let (position, home) = (Position::FIRST, process.bulk.stream());
    let id = WideId {
        begin: position,
        home,
    };
    let passed = PassedHold {
        hold: GroupHold {
            id,
            position,
            streams: vec![home],
        },
        links: vec![],
        place: TransactionPlace {
            position: Position(99),
            term: process.cluster.layout().term,
        },
        writes: None,
    };
    process
        .bulk
        .objects()
        .replay_state()
        .wide
        .holds
        .insert(position, passed);

    process.after_write(process.small.sync()).await.unwrap();

    assert_eq!(local(&process.bulk), [1, 2]);
}

/// LAG-2: it may check any object, and has no record in the streams of those.
#[tokio::test(start_paused = true)]
async fn a_wide_transaction_waits_for_all_passed_writes() {
    let process = Lagging::new().await;
    let [_, elsewhere] = open_unsynced(&process.cluster);
    let mut writes = Writes::new();
    writes.update(&elsewhere, &7);
    (1..70).for_each(|it| writes.update_stream::<List>(StreamId([it; 16]), &7));
    elsewhere.objects().append(writes).await.unwrap();

    process.after_write(process.small.sync()).await.unwrap();

    assert_eq!(local(&process.bulk), [1, 2]);
}

/// O3: the next read covers the positions of the write again.
#[tokio::test(start_paused = true)]
async fn a_write_is_applied_once_although_a_cancelled_read_has_left_it_out() {
    let append_elsewhere = async |it: &Cluster| {
        open_unsynced(it)[1].append(&7).await.unwrap();
    };
    let mut process = Lagging::not_yet_passed("u-01", append_elsewhere).await;
    let read = Gate::new();
    process
        .cluster
        .rule(once("u-01", "read", Fault::Hold(read.clone())));
    tokio::select! {
        biased;
        synced = process.small.sync() => panic!("{synced:?}"),
        () = read.arrived() => {}
    }

    process.gate.open();

    assert_eq!((&mut process.write).await.unwrap(), [1, 2]);
    assert_eq!(process.agreed().await, [1, 2]);
}

/// LAG-3.
#[tokio::test(start_paused = true)]
async fn each_kind_of_sync_of_the_object_waits_for_its_passed_write() {
    for kind in 0..3 {
        let process = Lagging::new().await;
        let bulk = &process.bulk;
        let sync = match kind {
            0 => bulk.sync().boxed(),
            1 => bulk.catch_up().boxed(),
            _ => bulk.objects().sync().map(|it| it.map(drop)).boxed(),
        };

        process.after_write(sync).await.unwrap();

        assert_eq!(local(bulk), [1, 2]);
    }
}

/// LAG-3.
#[tokio::test(start_paused = true)]
async fn only_a_transaction_that_reads_the_object_waits_for_its_passed_write() {
    let process = Lagging::new().await;
    let objects = process.bulk.objects();
    let read = |view| objects.transact(move |txn| txn.read(view, |it: &List| it.0.clone()));

    read(&process.small).await.unwrap();
    let found = process.after_write(read(&process.bulk)).await;

    assert_eq!(found.unwrap().value, [1, 2]);
}

/// A write may be passed between the sync of a snapshot and its encoding.
#[tokio::test(start_paused = true)]
async fn the_state_of_a_lagging_object_is_dated_before_its_passed_write() {
    let process = Lagging::new().await;
    process.small.update(&7).await.unwrap();

    let state = process.bulk.objects().replay_state();
    let object = state.object(process.bulk.named()).unwrap();

    assert_eq!(
        state.next_position(process.bulk.stream(), object),
        Position(2)
    );
}

/// Delays a third of all writes and reads, and loses a few.
fn disturb(cluster: &Cluster, random: Random) {
    let clock = cluster.client(Role::Reader).host().clock.clone();
    cluster.rule(move |_, request| {
        if !matches!(request.verb(), "write" | "read") {
            return None;
        }
        match random.below(100) {
            0 => Some(Fault::LoseRequest),
            1 => Some(Fault::LoseReply),
            2..33 => {
                let gate = Gate::new();
                let (opened, clock, delay) = (gate.clone(), clock.clone(), random.jittered(MOMENT));
                tokio::spawn(async move {
                    clock.sleep(delay).await;
                    opened.open();
                });
                Some(Fault::Hold(gate))
            }
            _ => None,
        }
    });
}

/// Runs a random operation. Returns the index at which `own` has acknowledged `value`, if it has.
async fn operate(
    cluster: &Cluster,
    [own, other]: [&View<List>; 2],
    value: u8,
    random: &Random,
) -> Option<usize> {
    match random.below(40) {
        0 => {
            let control = cluster.client(Role::Control);
            tokio::spawn(async move {
                drop(caretaking::change(&control, &LayoutEdit::default(), "a test").await);
            });
        }
        1 => drop(other.snapshot().await),
        way @ 2..6 => {
            let wide = if way == 2 { 70 } else { 0 };
            let copied = own.objects().transact(|txn| {
                let length = txn.read(other, |it| it.0.len())?;
                txn.update(own, &(length as u8));
                (1..wide).for_each(|it| txn.update_stream::<List>(StreamId([it; 16]), &0));
                Ok::<_, PlayError>(())
            });
            drop(Box::pin(copied).await);
        }
        6..10 => drop(other.append(&99).await),
        10..16 => drop(own.sync().await),
        _ => {
            let records = [own.record(&value).unwrap()];
            let (_, length) = own
                .update_batch(&records, SpaceClass::Bulk)
                .await
                .remove(0)
                .ok()?;
            return Some(length - 1);
        }
    }
    None
}

/// O2, O3 and LAG-2, under faults, changes of term, and callers that give up.
#[tokio::test(start_paused = true)]
async fn a_process_that_passes_writes_agrees_with_one_that_only_reads() {
    let seeds = std::env::var("MILONGA_LAG_SEEDS").map_or(12, |it| it.parse().unwrap());
    let mut moments_with_lag = 0;
    for seed in 0..seeds {
        let cluster = &if seed % 2 == 0 {
            Cluster::new(2, 2, 3)
        } else {
            Cluster::parallel(2)
        };
        let open_four = || {
            let objects = Objects::new(&cluster.client(Role::Trusted));
            ["a", "b", "c", "d"].map(|it| objects.host::<List>(StreamId::of_name(it)))
        };
        let (writer, reader) = (&open_four(), open_four());
        reader[0].objects().sync().await.unwrap();
        let random = &Random::seeded(seed);
        disturb(cluster, random.clone());

        let work = async |number: usize| {
            let views = [&writer[number], &writer[(number + 1) % 4]];
            let (mut acknowledged, mut lags) = (vec![], 0);
            for value in 100..125 {
                let timeout = random.jittered(MOMENT * if random.below(4) == 0 { 1 } else { 99 });
                let operation = Box::pin(operate(cluster, views, value, random));
                if let Ok(Some(index)) =
                    views[0].log().host().clock.within(timeout, operation).await
                {
                    acknowledged.push((index, value));
                }
                lags += usize::from(views[1].played() < views[0].played());
            }
            (acknowledged, lags)
        };
        let results = join_all((0..4).map(work)).await;
        cluster.heal();
        writer[0]
            .log()
            .host()
            .clock
            .sleep(Duration::from_secs(30))
            .await;

        cluster.next_term().await;
        let from_snapshots = open_four();
        for (number, (acknowledged, lags)) in results.into_iter().enumerate() {
            let read =
                async |views: &[View<List>]| views[number].read(|it| it.0.clone()).await.unwrap();
            let expected = read(&reader).await;
            assert_eq!(read(writer).await, expected, "seed {seed}");
            assert_eq!(read(&from_snapshots).await, expected, "seed {seed}");
            assert!(
                acknowledged
                    .iter()
                    .all(|(index, value)| expected[*index] == *value),
                "seed {seed}"
            );
            moments_with_lag += lags as u64;
        }
    }
    assert!(moments_with_lag > seeds);
}
