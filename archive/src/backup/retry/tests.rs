//! Backups and reads through a store that throttles, hangs or is slow.

use std::sync::atomic::{AtomicU64, Ordering};

use milonga_host::BoxFuture;

use super::*;
use crate::Observer;
use crate::backup::tests::SavedCluster;
use crate::backup::{
    BackupOptions, CHUNKS, MemoryStore, SharedStore, StoreFault, VerifyDepth, take, verify,
};

const SECOND: Duration = Duration::from_secs(1);
const OUTAGE_MAX: Duration = Duration::from_secs(300);

fn retrying(store: SharedStore) -> SharedStore {
    store.with_retries(StoreRetries::new(
        Clock::real(),
        Random::seeded(1),
        OUTAGE_MAX,
    ))
}

/// A client with retries, whose attempts meet what `rule` gives for their number.
fn client(
    store: &MemoryStore,
    rule: impl Fn(u64) -> BoxFuture<'static, Option<StoreFault>> + Send + Sync + 'static,
) -> (SharedStore, Arc<AtomicU64>) {
    let attempts = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&attempts);
    let store = store.faulty_client(move || rule(counted.fetch_add(1, Ordering::Relaxed)));
    (retrying(store), attempts)
}

fn fails_if(fails: bool) -> BoxFuture<'static, Option<StoreFault>> {
    Box::pin(async move { fails.then_some(StoreFault::LostRequest) })
}

fn answers_after(time: Duration) -> BoxFuture<'static, Option<StoreFault>> {
    Box::pin(async move {
        Clock::real().sleep(time).await;
        None
    })
}

/// Takes a backup and inspects it, each through the store that `client_at` gives for each step.
async fn back_up_and_inspect(
    client_at: impl Fn(&MemoryStore, u64) -> (SharedStore, Arc<AtomicU64>),
) {
    for step in 0.. {
        let saved = SavedCluster::new("sk").await;
        let (store, attempts) = client_at(&saved.store, step);

        let options = BackupOptions::default();
        let taken = take(&saved.log, &store, options, &Observer::silent()).await;
        let report = verify(&store, VerifyDepth::Contents, &|_, _| ()).await;

        let report = report.unwrap();
        assert_eq!((taken.unwrap().end, report.summary.end), (2, 2), "{step}");
        assert!(report.damaged.is_empty() && report.bad_copies.is_empty());
        if attempts.load(Ordering::Relaxed) <= step {
            assert!(step > 30, "{step}");
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn five_seconds_of_refusals_at_any_step_end_no_backup_and_no_inspection() {
    back_up_and_inspect(|store, step| {
        let began = Mutex::new(None);
        client(store, move |attempt| {
            let now = Clock::real().now();
            fails_if(attempt >= step && now.since(*began.lock().get_or_insert(now)) < 5 * SECOND)
        })
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_call_that_hangs_at_any_step_ends_no_backup_and_no_inspection() {
    back_up_and_inspect(|store, step| {
        client(store, move |attempt| {
            if attempt == step {
                Box::pin(std::future::pending())
            } else {
                fails_if(false)
            }
        })
    })
    .await;
}

/// The times are those of four chunks at once, on uplinks of 3 Mbit/s and of 150 kbit/s.
#[tokio::test(start_paused = true)]
async fn an_upload_on_a_slow_link_gets_its_time() {
    for (seconds, expected) in [(45, 1), (900, 3)] {
        let rule = move |_| answers_after(seconds * SECOND);
        let (store, attempts) = client(&MemoryStore::default(), rule);

        let created = store.create("chunks/a", vec![0; 4 << 20].into()).await;

        assert_eq!(created.unwrap(), Creation::Created);
        assert_eq!(attempts.load(Ordering::Relaxed), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_download_lasts_as_long_as_its_bytes_arrive() {
    let (store, attempts) = client(&MemoryStore::default(), |_| {
        Box::pin(async {
            for _ in 0..1_000 {
                Clock::real().sleep(9 * SECOND).await;
                CallProgress::current().note();
            }
            None
        })
    });

    assert_eq!(store.get("chunks/a").await.unwrap(), None);
    assert_eq!(attempts.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_is_slow_to_begin_each_answer_gets_its_time() {
    let (store, _) = client(&MemoryStore::default(), |_| answers_after(35 * SECOND));

    assert_eq!(store.get("chunks/a").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_listing_goes_on_at_the_page_that_has_failed() {
    let objects = MemoryStore::default().with_page_size(1);
    let names = (0..1_000).map(|number| (format!("{CHUNKS}/{number}"), Bytes::new()));
    objects.objects().extend(names);
    let (store, attempts) = client(&objects, |attempt| fails_if(attempt % 2 == 0));

    assert_eq!(store.list(CHUNKS).await.unwrap().len(), 1_000);
    assert_eq!(attempts.load(Ordering::Relaxed), 2_000);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_address_is_given_up_sooner_than_a_store_that_has_answered() {
    let mut all = vec![];
    for answers in [0, 1] {
        let rule = move |attempt| fails_if(attempt >= answers);
        let (store, attempts) = client(&MemoryStore::default(), rule);

        while store.get("chunks/a").await.is_ok() {}
        let before_cleanup = attempts.load(Ordering::Relaxed);

        store.delete("chunks/a").await.unwrap_err();
        assert_eq!(attempts.load(Ordering::Relaxed), before_cleanup);
        all.push(before_cleanup - answers);
    }
    assert_eq!(all, [9, 106]);
}
