//! Mirrors: second clusters that hold a copy of a log. [`MirrorProcess`] copies, compares, trims,
//! and reports its lag; [`promote`] lets the mirror take over.

mod cursors;
mod promotion;

use std::time::Duration;

use milonga_client::control::transfer::{
    MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer,
};
use milonga_client::control::trust::{TrustError, change_trust};
use milonga_client::{Log, Position, Unavailable};
use milonga_host::sync::Mutex;
use milonga_host::sync::atomic::{AtomicU64, Ordering};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::{Cursors, Objects};

use self::cursors::cursor_of;
pub use self::cursors::is_mirror_cursor;
pub(crate) use self::cursors::remove_mirror_cursors;
pub(crate) use self::promotion::incomplete_objects;
pub use self::promotion::{IncompleteObject, Promotion, PromotionError, PromotionNotice, promote};

/// Pause after a retryable error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const LAG_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of trims, and of the cursor in the source.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Records that the cursors of a few mirrors add themselves while nothing happens.
const OWN_RECORDS: u64 = 8;
/// Highest rate at which copied records are compared with the source.
const COMPARED_BYTES_PER_SECOND: u64 = 8 << 20;

/// The reason why a mirror process can copy nothing at present. It keeps trying.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MirrorNotReady {
    /// The source has handed over to a mirror, and has no newer records.
    #[error("the source: {0}")]
    SourceHandedOver(Unavailable),
    /// The end of the source cannot be read.
    #[error("the source is unreachable: {0}")]
    Source(Unavailable),
    /// The end of the mirror cannot be read.
    #[error("the mirror is unreachable: {0}")]
    Mirror(Unavailable),
}

/// Keeps a mirror up to date with its source, and exports its lag as metrics.
pub struct MirrorProcess {
    source: Log,
    mirror: Log,
    /// Maximum bytes copied per second.
    bytes_per_second: Option<u64>,
    /// First position that is not copied.
    copied: AtomicU64,
    /// First position that the source must keep.
    needed: AtomicU64,
    /// Result of the last check that both clusters answer.
    readiness: Mutex<Result<(), MirrorNotReady>>,
}

impl MirrorProcess {
    /// Creates a process that copies at most `bytes_per_second`. The client of the mirror needs the
    /// control role.
    pub fn new(source: Log, mirror: Log, bytes_per_second: Option<u64>) -> Self {
        Self {
            source,
            mirror: mirror.with_outdated_reads(),
            bytes_per_second,
            copied: AtomicU64::new(0),
            needed: AtomicU64::new(0),
            readiness: Mutex::new(Ok(())),
        }
    }

    /// Copies for as long as it is polled, or until an operator is needed.
    ///
    /// # Errors
    /// The first [`MirrorError`] that a retry would not change.
    pub async fn run(&self, copier: MirrorCopier) -> Result<(), MirrorError> {
        self.note(&copier);
        let failure = tokio::select! {
            biased;
            failure = self.copy(copier) => failure,
            failure = self.compare() => failure,
            failure = self.upkeep() => failure,
            never = self.measure() => never,
            never = self.check_readiness() => never,
        };
        Err(failure)
    }

    /// The result of the last check that both clusters answer.
    ///
    /// # Errors
    /// [`MirrorNotReady`] if nothing can be copied.
    pub fn readiness(&self) -> Result<(), MirrorNotReady> {
        self.readiness.lock().clone()
    }

    async fn check_readiness<T>(&self) -> T {
        loop {
            let ends = tokio::join!(self.source.end(), self.mirror.end());
            *self.readiness.lock() = match ends {
                (Err(why @ Unavailable::HandedOver(_)), _) => {
                    Err(MirrorNotReady::SourceHandedOver(why))
                }
                (Err(why), _) => Err(MirrorNotReady::Source(why)),
                (_, Err(why)) => Err(MirrorNotReady::Mirror(why)),
                (Ok(_), Ok(_)) => Ok(()),
            };
            self.mirror.host().clock.sleep(LAG_INTERVAL).await;
        }
    }

    fn note(&self, copier: &MirrorCopier) {
        self.copied.store(copier.position().0, Ordering::Relaxed);
        self.needed.store(copier.needs_from().0, Ordering::Relaxed);
    }

    fn copied(&self) -> Position {
        Position(self.copied.load(Ordering::Relaxed))
    }

    async fn copy(&self, mut copier: MirrorCopier) -> MirrorError {
        loop {
            match copier.copy().await {
                Ok(entries) => {
                    self.note(&copier);
                    let bytes = entries
                        .iter()
                        .filter_map(|entry| entry.payload())
                        .map(|payload| payload.len() as u64)
                        .sum();
                    self.pause_after(bytes, self.bytes_per_second).await;
                }
                Err(error) => {
                    if let Err(failure) = self.pause_or_fail(error).await {
                        return failure;
                    }
                }
            }
        }
    }

    /// Compares everything that the mirror holds with the source, from the beginning.
    #[allow(clippy::cast_precision_loss)]
    async fn compare(&self) -> MirrorError {
        let from = loop {
            match self.mirror.trimmed().await {
                Ok(trimmed) => break trimmed,
                Err(_) => self.mirror.host().clock.sleep(RETRY_PAUSE).await,
            }
        };

        let compared = metrics::gauge!("milonga_mirror_compared_position");
        let mut comparison = MirrorComparison::new(&self.source, &self.mirror, from);
        let limit = self
            .bytes_per_second
            .unwrap_or(u64::MAX)
            .min(COMPARED_BYTES_PER_SECOND);
        let mut bytes = 0;
        loop {
            let at = comparison.position();
            match comparison.next().await {
                Ok(more) => {
                    bytes += more;
                    compared.set(comparison.position().0 as f64);
                }
                Err(error) => {
                    if let Err(failure) = self.pause_or_fail(error).await {
                        return failure;
                    }
                    let source = &self.source;
                    let mirror = &self.mirror;
                    comparison = MirrorComparison::new(source, mirror, at);
                }
            }

            if bytes > limit / 8 {
                self.pause_after(bytes, Some(limit)).await;
                bytes = 0;
            }
        }
    }

    #[allow(clippy::cast_precision_loss)]
    async fn pause_after(&self, bytes: u64, per_second: Option<u64>) {
        if let Some(rate) = per_second {
            let pause = Duration::from_secs_f64(bytes as f64 / rate as f64);
            self.mirror.host().clock.sleep(pause).await;
        }
    }

    async fn pause_or_fail(&self, error: MirrorError) -> Result<(), MirrorError> {
        if !error.is_retryable() {
            return Err(error);
        }
        tracing::warn!(%error, "mirroring failed; retrying");
        self.mirror.host().clock.sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Trims the mirror, gives it the revocations of the source, and moves the cursor there.
    async fn upkeep(&self) -> MirrorError {
        let cursors = Cursors::of(&Objects::new(&self.source));
        let name = cursor_of(&self.mirror);
        let mut moved: Option<Position> = None;
        let mut trimmer = MirrorTrimmer::default();
        loop {
            let needed = Position(self.needed.load(Ordering::Relaxed));
            if moved.is_none_or(|moved| needed > moved.plus(OWN_RECORDS)) {
                match cursors
                    .move_to(&name, needed, CursorCondition::Always)
                    .await
                {
                    Ok((at, _)) => moved = Some(at),
                    Err(_) if self.source.is_mirror() => tracing::warn!(
                        "the source is a mirror, so no cursor keeps uncopied records; copy from the cluster that takes appends"
                    ),
                    Err(why) => {
                        tracing::warn!(%why, "cannot move the mirror's cursor in the source");
                    }
                }
            }

            if let Err(error) = trimmer.trim(&self.source, &self.mirror).await
                && let Err(failure) = self.pause_or_fail(error).await
            {
                return failure;
            }
            if let Err(error) = self.copy_revocations().await {
                tracing::warn!(%error, "the mirror may accept certificates that its source refuses");
            }
            self.mirror.host().clock.sleep(UPKEEP_INTERVAL).await;
        }
    }

    /// The mirror has the users of its source, so their company's certificates work at both.
    async fn copy_revocations(&self) -> Result<(), TrustError> {
        let (source, mirror) = (self.source.layout().await?, self.mirror.layout().await?);
        let now = (self.mirror.host().clock.wall_ms() / 1_000).cast_signed();
        let mut missing = source.layout.trust.revoked.clone();
        missing.retain(|one| one.not_after >= now && !mirror.layout.trust.is_revoked(one.key));
        if missing.is_empty() {
            return Ok(());
        }

        change_trust(&self.mirror, "the source has revocations", &|record, _| {
            missing
                .iter()
                .try_for_each(|one| record.revoke(one.clone()))
        })
        .await?;
        Ok(())
    }

    #[allow(clippy::cast_precision_loss)]
    async fn measure<T>(&self) -> T {
        let [records, seconds] = [
            metrics::gauge!("milonga_mirror_lag_positions"),
            metrics::gauge!("milonga_mirror_lag_seconds"),
        ];
        metrics::describe_gauge!(
            "milonga_mirror_lag_positions",
            "Positions of the source that the mirror lacks."
        );
        metrics::describe_gauge!(
            "milonga_mirror_lag_seconds",
            "Age of the oldest record that the mirror lacks."
        );
        metrics::describe_gauge!(
            "milonga_mirror_compared_position",
            "Positions below this one were compared with the source since the start."
        );

        let clock = &self.mirror.host().clock;
        // Time of the oldest record that the mirror lacks, or may lack.
        let mut behind_since = clock.wall_ms();
        loop {
            let asked = clock.wall_ms();
            match self.source.end().await {
                Ok(end) => {
                    let copied = self.copied();
                    let behind = end.counter.0.saturating_sub(copied.0);
                    records.set(behind as f64);
                    if behind == 0 {
                        behind_since = asked;
                    } else if let Ok(next) = self.source.read(copied).await {
                        behind_since = next.time_ms().unwrap_or(behind_since);
                    }
                }
                Err(why) => tracing::debug!(%why, "cannot read the end of the source"),
            }
            seconds.set(asked.saturating_sub(behind_since) as f64 / 1e3);
            clock.sleep(LAG_INTERVAL).await;
        }
    }
}
