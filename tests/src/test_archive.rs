//! A real archiver on a store in memory, for the tests of front ends. Those do not know `archive`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use milonga_archive::archive::{self, ArchiveOptions, Archiver};
use milonga_archive::backup::{self, CHUNKS, MemoryStore, StoreFault, VerifyDepth};
use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_layout::ReportList;

/// The store of an archive, with the faults that a test gives it. Clones share both.
#[derive(Clone, Default)]
pub struct TestArchive {
    store: MemoryStore,
    is_failing: Arc<AtomicBool>,
    delay_ms: Arc<AtomicU64>,
}

impl TestArchive {
    /// Runs an archiver beside `l-0`, which has `reports`. `log` needs the control role.
    pub fn archiver(&self, log: &Log, reports: Arc<ReportList>) -> BoxFuture<'static, ()> {
        let (archive, clock) = (self.clone(), log.host().clock.clone());
        let store = self.store.faulty_client(move || {
            let (archive, clock) = (archive.clone(), clock.clone());
            Box::pin(async move {
                let delay_ms = archive.delay_ms.load(Ordering::Relaxed);
                if delay_ms > 0 {
                    clock.sleep(Duration::from_millis(delay_ms)).await;
                }
                let is_failing = archive.is_failing.load(Ordering::Relaxed);
                is_failing.then_some(StoreFault::LostRequest)
            })
        });

        let server = "l-0".parse().expect("it is a name");
        Archiver::new(log, server, reports, Arc::new(move |_| Ok(store.clone()))).run()
    }

    /// Enables an archive that prunes trimmed records within minutes. `log` needs the admin role.
    ///
    /// # Panics
    /// If no archiver begins it.
    pub async fn enable(log: &Log) {
        let options = ArchiveOptions {
            url: "/archive".to_owned(),
            is_encrypted: false,
            keep: Some(Duration::from_secs(1)),
            interval: None,
        };
        let enabled = archive::enable(log, &options).await;
        enabled.expect("an archiver runs");
    }

    /// Disables the archive. `log` needs the admin role.
    ///
    /// # Errors
    /// The message for the admin.
    pub async fn disable(log: &Log) -> Result<(), String> {
        let disabled = archive::disable(log).await;
        disabled.map(drop).map_err(|why| why.to_string())
    }

    /// Makes each request to the store fail, or ends that.
    pub fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::Relaxed);
    }

    /// Makes each request to the store take so many milliseconds.
    pub fn set_delay_ms(&self, delay_ms: u64) {
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }

    /// Deletes all chunks.
    pub fn lose_chunks(&self) {
        let mut objects = self.store.objects();
        objects.retain(|name, _| !name.starts_with(CHUNKS));
    }

    /// The size of all chunks.
    ///
    /// # Panics
    /// If no copy has finished.
    pub async fn bytes(&self) -> u64 {
        let report = backup::verify(&self.store.client(), VerifyDepth::Sizes, &|_, _| ()).await;
        report.expect("a copy has finished").summary.bytes
    }
}
