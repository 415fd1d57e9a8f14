//! Backups in the buckets of each maker. All clients get an endpoint on loopback and credentials of
//! their own, and none reads the environment.

use std::sync::Arc;

use milonga_archive::Observer;
use milonga_archive::backup::{self, BackupOptions, CHUNKS, Creation, PageStart, VerifyDepth};
use milonga_client::{Log, Options, Role};
use milonga_host::sync::Mutex;
use miniature::Cluster;

use self::server::{Bucket, Dialect};
use super::*;

mod server;

const DIALECTS: [Dialect; 3] = [Dialect::S3, Dialect::Google, Dialect::Azure];

fn variables(dialect: Dialect, url: &str) -> Vec<(String, String)> {
    let all: &[_] = match dialect {
        Dialect::S3 => &[
            ("AWS_ENDPOINT_URL", url),
            ("AWS_ACCESS_KEY_ID", "writer"),
            ("AWS_SECRET_ACCESS_KEY", "hush"),
        ],
        Dialect::Google => &[("GOOGLE_BASE_URL", url), ("GOOGLE_BEARER_TOKEN", "hush")],
        Dialect::Azure => &[
            ("AZURE_STORAGE_ENDPOINT", url),
            ("AZURE_STORAGE_ACCOUNT_NAME", "shop"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "aHVzaA=="),
        ],
    };
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    all.iter().map(owned).collect()
}

fn location(dialect: Dialect, path: &str) -> BackupLocation {
    let scheme = match dialect {
        Dialect::S3 => "s3",
        Dialect::Google => "gs",
        Dialect::Azure => "az",
    };
    BackupLocation::from_url(&format!("{scheme}://{path}")).unwrap()
}

/// Serves `bucket`, and opens `path` at its server.
async fn open_at(bucket: Bucket, path: &str) -> (SharedStore, Arc<Mutex<Bucket>>) {
    let dialect = bucket.dialect;
    let bucket = Arc::new(Mutex::new(bucket));
    let variables = variables(dialect, &server::serve(&bucket).await);
    let store = location(dialect, path).open_with(&variables);
    (store.unwrap(), bucket)
}

async fn open(bucket: Bucket) -> (SharedStore, Arc<Mutex<Bucket>>) {
    open_at(bucket, "logs/of/shop").await
}

fn bucket_of(dialect: Dialect) -> Bucket {
    Bucket {
        dialect,
        ..Bucket::default()
    }
}

/// Takes a backup after each of so many records, and reads all of it.
async fn back_up_and_inspect(store: &SharedStore, records: u64) {
    let cluster = Cluster::new(1, 1, 1, 1);
    let (host, caller) = cluster.connect(Role::Admin);
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    for _ in 0..records {
        log.append("record").await.unwrap();
        let taken = backup::take(&log, store, BackupOptions::default(), &Observer::silent()).await;
        taken.unwrap();
    }

    for depth in [VerifyDepth::Sizes, VerifyDepth::Contents] {
        let report = backup::verify(store, depth, &|_, _| ()).await.unwrap();
        assert_eq!(report.summary.end, records);
        assert!(report.damaged.is_empty() && report.bad_copies.is_empty());
    }
}

#[test]
fn a_url_has_a_bucket_and_a_prefix_and_nothing_else() {
    let parsed = |url| BackupLocation::from_url(url).map(|place| place.to_string());

    assert_eq!(parsed("s3://logs/a/b/").unwrap(), "s3://logs/a/b");
    assert_eq!(parsed("s3://logs").unwrap(), "s3://logs/");
    assert_eq!(parsed("gs://logs/a").unwrap(), "gs://logs/a");
    assert_eq!(parsed("az://logs/a").unwrap(), "az://logs/a");
    for url in [
        "s3://",
        "s3://../a",
        "s3://key:secret@logs",
        "s3://host:9000/logs",
        "s3://logs/../a",
        "az://logs@shop.blob.core.windows.net/a",
        "ftp://logs/a",
    ] {
        assert_eq!(parsed(url), Err(InvalidUrl), "{url}");
    }
}

#[tokio::test]
async fn the_bucket_of_each_maker_takes_backups_and_keeps_only_their_objects() {
    for dialect in DIALECTS {
        for (path, prefix) in [("logs/of/shop", "of/shop/"), ("logs", "")] {
            let (store, bucket) = open_at(bucket_of(dialect), path).await;

            back_up_and_inspect(&store, 5).await;

            let names: Vec<_> = bucket.lock().objects.keys().cloned().collect();
            let count = |folder| {
                let start = format!("{prefix}{folder}/");
                names.iter().filter(|name| name.starts_with(&start)).count()
            };
            let counts = (count("chunks"), count("manifests"), names.len());
            assert_eq!(counts, (5, 2, 7), "{dialect:?}");
        }
    }
}

#[tokio::test]
async fn each_maker_lists_from_a_name_and_reads_parts() {
    for dialect in DIALECTS {
        let (store, _) = open(bucket_of(dialect)).await;
        for name in ["chunks/a", "chunks/b", "chunks/c", "index/a"] {
            store.create(name, "0123".into()).await.unwrap();
        }
        let read = async |name, range| store.read_range(name, range).await.unwrap();

        let page = store.list_page(CHUNKS, PageStart::After("chunks/b".to_owned()));

        assert_eq!(
            page.await.unwrap().objects,
            [("chunks/c".to_owned(), 4)].into()
        );
        assert_eq!(read("chunks/a", 1..4).await.unwrap(), "123");
        assert_eq!(read("chunks/a", 1..5).await, None);
        assert_eq!(read("chunks/a", 4..5).await, None);
        assert_eq!(read("chunks/d", 0..1).await, None);
        store.delete("chunks/d").await.unwrap();
    }
}

#[tokio::test]
async fn a_bucket_with_object_lock_takes_backups() {
    let (store, _) = open(Bucket {
        has_object_lock: true,
        ..Bucket::default()
    })
    .await;

    back_up_and_inspect(&store, 1).await;
}

/// The test of a store writes one name five times.
#[tokio::test]
async fn a_store_that_takes_one_write_a_second_to_a_name_takes_backups() {
    let (store, _) = open(Bucket {
        last_writes: Some([].into()),
        ..Bucket::default()
    })
    .await;

    back_up_and_inspect(&store, 1).await;
}

/// An object that counted as missing would be repaired, or called lost.
#[tokio::test]
async fn a_denied_read_means_a_missing_object_only_if_the_listing_lacks_it() {
    let (store, bucket) = open(Bucket {
        denies_missing: true,
        ..Bucket::default()
    })
    .await;
    back_up_and_inspect(&store, 2).await;
    store.create("chunks/a", "1".into()).await.unwrap();
    store.create("chunks/b.copy", "1".into()).await.unwrap();

    bucket.lock().denies_reads = true;

    let denied = store.get("chunks/a").await;
    assert!(matches!(denied, Err(StoreError::Refused(_))), "{denied:?}");
    assert_eq!(store.read_range("chunks/b", 0..1).await.unwrap(), None);
}

/// After a conflict with a write that has failed, the object does not exist.
#[tokio::test]
async fn a_put_is_repeated_while_the_store_is_busy() {
    let (store, bucket) = open(Bucket {
        refusals: vec![
            (503, "SlowDown"),
            (500, "InternalError"),
            (400, "RequestTimeout"),
            (409, "ConditionalRequestConflict"),
        ],
        ..Bucket::default()
    })
    .await;

    let created = store.create("chunks/a", "1".into()).await;

    assert_eq!(created.unwrap(), Creation::Created);
    assert_eq!(bucket.lock().objects["of/shop/chunks/a"], "1");
}

#[tokio::test]
async fn a_refusal_is_not_repeated_and_shows_only_the_code_of_its_answer() {
    for refusal @ (_, code) in [(403, "SignatureDoesNotMatch"), (400, "InvalidArgument")] {
        let (store, _) = open(Bucket {
            refusals: vec![refusal],
            ..Bucket::default()
        })
        .await;

        let shown = store.get("chunks/a").await.unwrap_err().to_string();

        assert!(shown.contains(code) && !shown.contains("hush"), "{shown}");
    }
}

#[tokio::test]
async fn a_missing_bucket_is_named_at_each_maker() {
    for dialect in DIALECTS {
        let (store, _) = open_at(bucket_of(dialect), "other/a").await;

        let shown = store.list("").await.unwrap_err().to_string();

        assert!(shown.contains("; create the "), "{shown}");
    }
}

#[tokio::test]
async fn an_object_in_cold_storage_is_neither_missing_nor_an_outage() {
    for dialect in [Dialect::S3, Dialect::Azure] {
        let (store, bucket) = open(bucket_of(dialect)).await;
        store.create("chunks/a", "1".into()).await.unwrap();

        bucket.lock().cold.insert("of/shop/chunks/a".to_owned());

        let read = store.read_range("chunks/a", 0..1).await;
        assert!(
            matches!(&read, Err(StoreError::Cold(name)) if name == "chunks/a"),
            "{read:?}"
        );
    }
}

#[test]
fn a_secret_in_an_endpoint_or_with_a_line_break_is_refused_and_not_shown() {
    for dialect in DIALECTS {
        let mut with_line_break = variables(dialect, "http://127.0.0.1:1");
        with_line_break.last_mut().unwrap().1.push('\n');

        for variables in [
            with_line_break,
            variables(dialect, "http://a:hush@127.0.0.1:1"),
        ] {
            let opened = location(dialect, "logs").open_with(&variables);

            let shown = opened.err().unwrap().to_string();
            assert!(!shown.contains("hush"), "{shown}");
        }
    }
}
