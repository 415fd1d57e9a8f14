//! Futures that are dropped, or no longer polled, like those of a buffered stream while its
//! consumer does other work.

use std::time::Duration;

use futures_util::FutureExt;
use milonga_host::BoxFuture;
use milonga_wire::Role;

use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::process;
use crate::{Map, Objects};

type Operation = fn(Map) -> BoxFuture<'static, ()>;

const OPERATIONS: [(&str, Operation); 5] = [
    ("get", |map| {
        Box::pin(async move { drop(map.get(b"k").await.unwrap()) })
    }),
    ("put", |map| {
        Box::pin(async move { map.put("k", "v").await.map(drop).unwrap() })
    }),
    ("transact", |map| {
        Box::pin(async move {
            let put = map.objects().transact(|txn| {
                txn.put(&map, "k", "v");
                Ok::<_, std::convert::Infallible>(())
            });
            put.await.unwrap();
        })
    }),
    ("open", |map| {
        Box::pin(async move {
            let other = Map::open(map.objects(), "other").await.unwrap();
            other.sync().await.unwrap();
        })
    }),
    ("layout", |map| {
        Box::pin(async move { drop(map.log().newest_layout().await.unwrap()) })
    }),
];

/// O13. Regression: a put in a loop over buffered gets waited forever.
#[tokio::test(start_paused = true)]
async fn an_operation_that_pauses_at_any_step_blocks_no_other() {
    for (name, operation) in OPERATIONS {
        for polls in 1.. {
            let cluster = Cluster::new(1, 1, 1);
            let open = async || Map::open(&Objects::new(&cluster.client(Role::Trusted)), "m").await;
            let map = open().await.unwrap();
            let elsewhere = open().await.unwrap();
            map.sync().await.unwrap();
            // An own update has to read this one first.
            elsewhere.put("k", "theirs").await.unwrap();
            let clock = map.log().host().clock.clone();
            let mut paused = operation(map.clone());
            let mut has_ended = false;
            for _ in 0..polls {
                clock.sleep(Duration::from_millis(1)).await;
                has_ended = has_ended || (&mut paused).now_or_never().is_some();
            }
            if has_ended {
                break;
            }

            for (other, operation) in OPERATIONS {
                let ended = clock.within(Duration::from_secs(60), operation(map.clone()));
                assert!(
                    ended.await.is_ok(),
                    "{other}, after {polls} polls of {name}"
                );
            }
            paused.await;
        }
    }
}

/// Regression: each timeout ended the load, so a large object was never served.
#[tokio::test(start_paused = true)]
async fn an_object_is_loaded_although_each_caller_times_out() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, [writer]) = process(&cluster, ["m"]);
    writer.put("k", "v").await.unwrap();
    let (_, [map]) = process(&cluster, ["m"]);

    for _ in 0..100 {
        let clock = &map.log().host().clock;
        let _ = clock.within(Duration::from_millis(2), map.sync()).await;
    }

    assert!(map.applied().is_some());
}

#[tokio::test(start_paused = true)]
async fn the_load_of_a_closed_object_ends() {
    let cluster = Cluster::new(1, 1, 1);
    let (_, [writer]) = process(&cluster, ["closed"]);
    writer.put("k", "v").await.unwrap();
    let (objects, [closed, other]) = process(&cluster, ["closed", "other"]);
    let clock = &objects.log().host().clock;
    let gate = Gate::new();
    cluster.rule(once("u-00", "read", Fault::Hold(gate.clone())));
    tokio::select! {
        biased;
        synced = closed.sync() => panic!("{synced:?}"),
        () = gate.arrived() => {}
    }

    drop(closed);

    assert!(
        clock
            .within(Duration::from_millis(100), other.sync())
            .await
            .is_ok()
    );
}
