//! The mirror process: it copies, compares, trims, and reports its lag.

use std::time::Duration;

use milonga_client::control::{MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer};
use milonga_client::{Log, Position, Unavailable};
use milonga_host::sync::Mutex;
use milonga_host::sync::atomic::{AtomicU64, Ordering};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::{Cursors, Objects};

use crate::failure::{Failure, Outcome};

/// Pause after a retryable error.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const LAG_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of trims, and of the cursor in the source.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Records that the cursors of a few mirrors add themselves while nothing happens.
const OWN_RECORDS: u64 = 8;
/// Highest rate at which copied records are compared with the source.
const COMPARED_BYTES_PER_SECOND: u64 = 8 << 20;
/// The name of a mirror's cursor: this prefix, and this many digits of its cluster's id.
const CURSOR_PREFIX: &str = "mirror-";
const CURSOR_DIGITS: usize = 8;

/// Name of the cursor that a mirror has in its source: retention keeps uncopied records.
pub(crate) fn cursor_of(mirror: &Log) -> String {
    let mut name = format!("{CURSOR_PREFIX}{}", mirror.caller().cluster);
    name.truncate(CURSOR_PREFIX.len() + CURSOR_DIGITS);
    name
}

pub(crate) fn is_mirror_cursor(name: &str) -> bool {
    let is_id = |id: &str| id.len() == CURSOR_DIGITS && id.bytes().all(|it| it.is_ascii_hexdigit());
    name.strip_prefix(CURSOR_PREFIX).is_some_and(is_id)
}

/// Names of the cursors of mirrors that came with the positions below `end`, and have not moved
/// since.
pub(crate) async fn copied_mirror_cursors(
    cursors: &Cursors,
    end: Position,
) -> Outcome<Vec<String>> {
    let all = cursors.all().await?.into_iter();
    let copied = all.filter(|(name, cursor)| is_mirror_cursor(name) && cursor.version < end);
    Ok(copied.map(|(name, _)| name).collect())
}

/// Removes the cursors of mirrors from a log that is restored up to `end`. They follow the
/// original, so their cursors would never move here, and block retention.
pub(crate) async fn remove_mirror_cursors(restored: &Log, end: Position) {
    let cursors = Cursors::of(&Objects::new(restored));
    let removed = async {
        for name in copied_mirror_cursors(&cursors, end).await? {
            cursors.remove(&name, CursorCondition::Always).await?;
        }
        Outcome::Ok(())
    };
    if let Err(why) = removed.await {
        tracing::warn!(%why, "cursors of mirrors may block retention; see `milonga cursor list`");
    }
}

pub(crate) struct MirrorProcess {
    source: Log,
    mirror: Log,
    /// Maximum bytes copied per second.
    bytes_per_second: Option<u64>,
    /// First position that is not copied.
    copied: AtomicU64,
    /// First position that the source must keep.
    needed: AtomicU64,
    /// Result of the last check that both clusters answer.
    readiness: Mutex<Result<(), String>>,
}

impl MirrorProcess {
    pub(crate) fn new(source: Log, mirror: Log, bytes_per_second: Option<u64>) -> Self {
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
    pub(crate) async fn run(&self, copier: MirrorCopier) -> Outcome {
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

    /// The reason why nothing can be copied, if there is one.
    pub(crate) fn readiness(&self) -> Result<(), String> {
        self.readiness.lock().clone()
    }

    async fn check_readiness<T>(&self) -> T {
        loop {
            let ends = tokio::join!(self.source.end(), self.mirror.end());
            *self.readiness.lock() = match ends {
                (Err(why @ Unavailable::HandedOver(_)), _) => Err(format!("the source: {why}")),
                (Err(why), _) => Err(format!("the source is unreachable: {why}")),
                (_, Err(why)) => Err(format!("the mirror is unreachable: {why}")),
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

    async fn copy(&self, mut copier: MirrorCopier) -> Failure {
        loop {
            match copier.copy().await {
                Ok(entries) => {
                    self.note(&copier);
                    let bytes = entries.iter().filter_map(|entry| entry.payload());
                    let bytes = bytes.map(|payload| payload.len() as u64).sum();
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
    async fn compare(&self) -> Failure {
        let from = loop {
            match self.mirror.trimmed().await {
                Ok(trimmed) => break trimmed,
                Err(_) => self.mirror.host().clock.sleep(RETRY_PAUSE).await,
            }
        };
        let compared = metrics::gauge!("milonga_mirror_compared_position");
        let mut comparison = MirrorComparison::new(&self.source, &self.mirror, from);
        let limit = self.bytes_per_second.unwrap_or(u64::MAX);
        let limit = limit.min(COMPARED_BYTES_PER_SECOND);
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
                    let (source, mirror) = (&self.source, &self.mirror);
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

    async fn pause_or_fail(&self, error: MirrorError) -> Outcome {
        if !error.is_retryable() {
            return Err(error.into());
        }
        tracing::warn!(%error, "mirroring failed; retrying");
        self.mirror.host().clock.sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Trims the mirror, and moves the cursor in the source.
    async fn upkeep(&self) -> Failure {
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
            self.mirror.host().clock.sleep(UPKEEP_INTERVAL).await;
        }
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
