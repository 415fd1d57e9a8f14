//! Issues of the archive. Pure.

use std::time::Duration;

use milonga_client::control::transfer::pending_restore;
use milonga_wire::{ArchiverState, Layout};

use super::issues::{ClusterIssue, issue};
use milonga_archive::archive::{ArchiveReport, BaseArchiveReport};

/// The lag, beyond its interval, from which an archive is behind.
const LAG_MS_MAX: u64 = 300_000;

/// The issues of the cluster's `own` archive, and of its `base` archive.
pub(super) fn find_archive_issues(
    layout: &Layout,
    own: Option<&ArchiveReport>,
    base: Option<&BaseArchiveReport>,
) -> Vec<ClusterIssue> {
    // Archivers turn to the base only after the restore.
    let is_restored = !layout.restore.is_unfinished && pending_restore(layout).is_none();
    let base = base.filter(|_| is_restored);

    let of_own = own.into_iter().flat_map(find_own_issues);
    let of_base = base.into_iter().flat_map(|it| find_base_issues(it, own));
    of_own.chain(of_base).collect()
}

fn find_own_issues(report: &ArchiveReport) -> Vec<ClusterIssue> {
    let mut issues = vec![];
    for (names, why) in report.failures() {
        let text = format!("cannot keep the archive at {}: {why}", report.url);
        let fix = "check the store, and the environment and mounts of the server; it tries again by itself";
        issues.push(issue("archive-failing", names, text, fix));
    }
    issues.extend(find_lag(report));

    if let Some(why) = &report.offload_failure {
        let text = format!("takes no old records off the log units, whose disks will fill: {why}");
        let fix = "check the store; it tries again after each copy";
        issues.push(issue("archive-failing", "the archive", text, fix));
    }

    if let Some(why) = &report.hold_failure {
        let text = format!("keeps deleted records: {why}");
        let fix = "let the servers read those objects; if one is the hold of a discarded cluster, run `milonga archive release`";
        issues.push(issue("archive-failing", "the archive", text, fix));
    }

    if let Some(chunk) = &report.unreadable {
        issues.push(loss_issue("the archive", chunk));
    } else if report.irreparable_chunks > 0 {
        issues.push(issue(
            "archive-damaged",
            "the archive",
            "has lost records that the log no longer has, so some moments cannot be restored",
            format!(
                "check its store; `milonga inspect {}` names the chunks",
                report.url
            ),
        ));
    }
    issues
}

/// The issues of a `base` archive, apart from those that the cluster's `own` has, too.
fn find_base_issues(base: &BaseArchiveReport, own: Option<&ArchiveReport>) -> Vec<ClusterIssue> {
    let mut issues = vec![];
    for (names, why) in &base.failures {
        let text = format!("cannot read the old records in {}: {why}", base.url);
        let fix =
            "give the server the environment and mounts with which the restore has read that place";
        issues.push(issue("archive-failing", names, text, fix));
    }
    if base.archivers == 0 {
        let text = "has no archiver, so old records cannot be read";
        let fix = "wait a moment; each runs beside a layout server that has a caretaker, so see their logs";
        issues.push(issue("archive-failing", "the base archive", text, fix));
    }

    if own.is_none_or(|it| it.unreadable.is_none()) {
        issues.extend(
            base.unreadable
                .iter()
                .map(|it| loss_issue("the base archive", it)),
        );
    }
    issues
}

fn loss_issue(archive: &str, chunk: &str) -> ClusterIssue {
    let text = format!("has lost the only copy of records that readers ask for: {chunk}");
    let fix = "put that object back from a second copy, or delete those records";
    issue("archive-damaged", archive, text, fix)
}

fn find_lag(report: &ArchiveReport) -> Option<ClusterIssue> {
    let Some(lag_ms) = report.lag_ms else {
        let fix = "wait a moment; each runs beside a layout server that has a caretaker, so see their logs";
        return Some(issue(
            "archive-behind",
            "the archive",
            "has no archiver",
            fix,
        ));
    };
    if lag_ms <= report.interval_ms.saturating_add(LAG_MS_MAX) {
        return None;
    }

    let lag = humantime::format_duration(Duration::from_secs(lag_ms / 1_000));
    let text = match report.end {
        Some(_) => format!("is {lag} behind the log"),
        None => format!("has not finished its first copy in {lag}, and cannot be restored yet"),
    };
    let active = report.in_state(ArchiverState::Active).next();
    let fix = match active.zip(report.copying) {
        Some((archiver, (done, all))) => {
            format!(
                "wait for {}, which has copied {done} of {all} positions",
                archiver.name
            )
        }
        None => "see `milonga archive status`".to_owned(),
    };
    Some(issue("archive-behind", "the archive", text, fix))
}
