//! A continuous backup: rounds at an interval, through outages, with its lag as a metric.

use std::time::Duration;

use milonga_host::sync::watch;
use milonga_host::{Clock, Moment};

use super::outcome::{BackupError, BackupNotice, StoreError};
use super::writer::BackupWriter;
use crate::Observer;

/// The longest pause after a failed round.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Begins a round of `writer` every `interval`, until an error that no retry can end.
#[expect(clippy::cast_precision_loss, reason = "metrics are floats")]
pub async fn follow(
    writer: &mut BackupWriter,
    interval: Duration,
    observer: &Observer<'_, BackupNotice>,
) -> BackupError {
    describe_metrics();
    writer.repeat_rounds();
    let clock = writer.log.host().clock.clone();
    // A restart must not hide the lag.
    let lag_ms = writer
        .found_ms
        .map_or(0, |it| clock.wall_ms().saturating_sub(it));
    let (lag, lags) = watch::channel((clock.now(), Duration::from_millis(lag_ms)));
    let failures = metrics::counter!("milonga_backup_failures_total");

    let rounds = async {
        let mut is_failing = false;
        loop {
            let began = clock.now();
            match writer.run_round(interval / 3, observer).await {
                Ok(summary) => {
                    lag.send_replace((began, Duration::ZERO));
                    metrics::gauge!("milonga_backup_end_position").set(summary.end as f64);
                    metrics::gauge!("milonga_backup_bytes").set(summary.bytes as f64);
                    metrics::gauge!("milonga_backup_irreparable_chunks")
                        .set(summary.irreparable_chunks as f64);
                    if std::mem::take(&mut is_failing) {
                        observer
                            .notify(BackupNotice::Resumed(milonga_client::Position(summary.end)));
                    }
                    clock.sleep_until(began.plus(interval)).await;
                }
                Err(error) if is_final(&error) => return error,
                Err(error) => {
                    failures.increment(1);
                    observer.notify(BackupNotice::Interrupted(error.to_string()));
                    is_failing = true;
                    clock.sleep(interval.min(RETRY_PAUSE)).await;
                }
            }
        }
    };

    tokio::select! {
        biased;
        error = rounds => error,
        never = report_lag(&clock, lags) => match never {},
    }
}

fn is_final(error: &BackupError) -> bool {
    match error {
        // Credentials may be renewed, and a full disk may get space.
        BackupError::Store(
            StoreError::Unavailable(_)
            | StoreError::Refused(_)
            | StoreError::Cold(_)
            | StoreError::Superseded,
        )
        | BackupError::Unavailable(_)
        | BackupError::Play(_)
        | BackupError::TrimmedStreams(_)
        | BackupError::MirrorLacksSnapshots
        | BackupError::MirrorLacksRecords
        | BackupError::Unreadable(_) => false,
        BackupError::Store(_)
        | BackupError::OtherCluster(_)
        | BackupError::NotTheArchive
        | BackupError::TrimmedBeyond(_)
        | BackupError::AboveEnd(_)
        | BackupError::OtherEntry(_) => true,
    }
}

/// Lets the lag grow while a round waits. `lags` has a moment, and the lag at that moment.
async fn report_lag(
    clock: &Clock,
    lags: watch::Receiver<(Moment, Duration)>,
) -> std::convert::Infallible {
    let gauge = metrics::gauge!("milonga_backup_lag_seconds");
    loop {
        let (moment, lag) = *lags.borrow();
        gauge.set(lag + clock.now().since(moment));
        clock.sleep(Duration::from_secs(1)).await;
    }
}

fn describe_metrics() {
    metrics::describe_gauge!(
        "milonga_backup_lag_seconds",
        "Time since the last moment of which the backup is known to have all records."
    );
    metrics::describe_gauge!(
        "milonga_backup_end_position",
        "First position above the backup."
    );
    metrics::describe_gauge!("milonga_backup_bytes", "Size of the backup's chunks.");
    metrics::describe_gauge!(
        "milonga_backup_irreparable_chunks",
        "Damaged chunks whose records the log has trimmed."
    );
    metrics::describe_counter!(
        "milonga_backup_failures_total",
        "Rounds that failed, and were repeated."
    );
}
