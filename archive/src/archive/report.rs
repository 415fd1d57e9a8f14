//! The state of the archive, as `archive status`, `cluster status` and the console show it.

use milonga_client::Log;
use milonga_client::control::archive::ask_archivers;
use milonga_wire::{ArchiverRequest, ArchiverState, ArchiverStatus, Layout, ServerEntry};
use serde::Serialize;

use super::election::newest_progress;

/// The archive of a cluster. A value is `None` if no archiver knows it.
#[derive(Clone, Debug, Serialize)]
pub struct ArchiveReport {
    /// Its place.
    pub url: String,
    /// True if its objects are encrypted.
    pub encrypted: bool,
    /// The time between the starts of two copies.
    pub interval_ms: u64,
    /// A restore ends at this position. `None` also until the first copy has finished.
    pub end: Option<u64>,
    /// The time since the last moment of which it is known to have all records.
    pub lag_ms: Option<u64>,
    /// The positions that the copy in progress has done, and all that it has to do.
    pub copying: Option<(u64, u64)>,
    /// The size of its chunks.
    pub bytes: Option<u64>,
    /// Damaged chunks whose records the log no longer has.
    pub irreparable_chunks: u64,
    /// Spans of the past that cannot be restored, since the log trimmed records that it lacks.
    pub gaps: u64,
    /// Chunks that it no longer needs, and that stay for restored clusters which read them.
    pub held_chunks: u64,
    /// The time for which records stay after the log has trimmed them.
    pub keep_ms: Option<u64>,
    /// The reason why old records cannot leave the log units, if they cannot.
    pub offload_failure: Option<String>,
    /// The reason why it keeps deleted records: an unreadable hold, or chunks in cold storage.
    pub hold_failure: Option<String>,
    /// A chunk with the only copy of records, which a read has found missing or damaged.
    pub unreadable: Option<String>,
    /// One for each layout server.
    pub archivers: Vec<ArchiverRow>,
}

/// One archiver, as it describes itself.
#[derive(Clone, Debug, Serialize)]
pub struct ArchiverRow {
    /// The name of its machine, or else of its layout server.
    pub name: String,
    /// `None` if it does not answer.
    pub state: Option<ArchiverState>,
    /// The reason for its last failure, unless the archive has been up to date since.
    pub failure: Option<String>,
}

impl ArchiveReport {
    /// Asks the archivers of `layout`; `None` if that has no archive.
    pub async fn of(log: &Log, layout: &Layout) -> Option<Self> {
        layout.archive.as_ref()?;
        let all = ask_archivers(log, layout, ArchiverRequest::Status).await;
        Self::from_answers(layout, &all)
    }

    pub(super) fn from_answers(layout: &Layout, all: &[Option<ArchiverStatus>]) -> Option<Self> {
        let settings = layout.archive.as_ref()?;
        let progress = newest_progress(all);
        let row = |(server, status): (&ServerEntry, &Option<ArchiverStatus>)| ArchiverRow {
            name: archiver_name(layout, server),
            state: status.as_ref().map(|it| it.state),
            failure: status.as_ref().and_then(|it| it.failure.clone()),
        };

        Some(Self {
            url: settings.url.clone(),
            encrypted: settings.is_encrypted,
            interval_ms: settings.interval_ms,
            end: progress.and_then(|it| Some(it.end?.0)),
            lag_ms: progress.map(|it| it.lag_ms),
            copying: progress.and_then(|it| it.copying),
            bytes: progress.and_then(|it| it.bytes),
            irreparable_chunks: progress.map_or(0, |it| it.irreparable_chunks),
            gaps: progress.map_or(0, |it| it.gaps),
            held_chunks: progress.map_or(0, |it| it.held_chunks),
            keep_ms: settings.keep_ms.or(progress.and_then(|it| it.keep_ms)),
            offload_failure: all
                .iter()
                .flatten()
                .find_map(|it| it.offload_failure.clone()),
            hold_failure: all.iter().flatten().find_map(|it| it.hold_failure.clone()),
            unreadable: all.iter().flatten().find_map(|it| it.unreadable.clone()),
            archivers: layout.layout_servers.iter().zip(all).map(row).collect(),
        })
    }

    /// The archivers that are in `state`.
    pub fn in_state(&self, state: ArchiverState) -> impl Iterator<Item = &ArchiverRow> {
        self.archivers
            .iter()
            .filter(move |it| it.state == Some(state))
    }

    /// Each reason for a failure, after the names of the archivers that have it.
    pub fn failures(&self) -> Vec<(String, String)> {
        let rows = self.archivers.iter();
        group_failures(rows.filter_map(|it| Some((it.name.clone(), it.failure.as_deref()?))))
    }
}

/// The name of the machine of a layout `server`, or else its own.
pub(super) fn archiver_name(layout: &Layout, server: &ServerEntry) -> String {
    let machine = layout.machines.host_of(server);
    machine.map_or(&server.name, |it| &it.name).to_string()
}

/// Joins the names of the archivers that have the same reason for a failure.
pub(super) fn group_failures<'a>(
    all: impl Iterator<Item = (String, &'a str)>,
) -> Vec<(String, String)> {
    let mut failures: Vec<(String, String)> = vec![];
    for (name, why) in all {
        match failures.iter_mut().find(|(_, known)| known == why) {
            Some((names, _)) => *names += &format!(", {name}"),
            None => failures.push((name, why.to_owned())),
        }
    }
    failures
}
