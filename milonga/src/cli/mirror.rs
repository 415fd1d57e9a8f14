//! `milonga cluster mirror` and `promote`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use milonga_client::control::{self, MirrorCopier};
use milonga_client::{Log, Position, Span};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::RetentionPolicy;
use milonga_objects::{Cursors, Objects};

use super::context::CommandContext;
use super::log::report_lost;
use crate::backup::name_incomplete_objects;
use crate::connect::ClusterAccess;
use crate::failure::{Failure, Outcome};
use crate::history::format_seconds;
use crate::mirror::{MirrorProcess, copied_mirror_cursors, cursor_of};
use crate::output::{notice, printed};
use crate::serve::admin::{self, MetricsRegistry};

/// Positions below the end of a promoted cluster that are searched for the last record.
const SEARCH_MAX: u64 = 1_024;

#[derive(Debug, clap::Args)]
pub(super) struct MirrorArguments {
    /// Cluster file of the mirror, with a control certificate: an initialised cluster without
    /// records, or one that follows this cluster already.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Makes the former source a mirror after a forced promotion, and stops its appends. Refused if
    /// it has records that this cluster lacks.
    #[arg(long)]
    demote: bool,
    /// Maximum bytes copied per second.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    bytes_per_second: Option<u64>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
}

#[derive(Debug, clap::Args)]
pub(super) struct PromoteArguments {
    /// Cluster file of the source, with a control certificate. Its appends are stopped, and the
    /// remaining records are copied.
    #[arg(long, value_name = "FILE", required_unless_present = "force_lose_data")]
    source: Option<PathBuf>,
    /// Promotes without the source: records not yet copied are lost.
    #[arg(long, conflicts_with = "source")]
    force_lose_data: bool,
}

fn connect_to(context: &CommandContext, file: PathBuf) -> Outcome<Log> {
    let other = ClusterAccess {
        file: Some(file),
        ..context.cluster.clone()
    };
    other.connect()
}

impl MirrorArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let registry = MetricsRegistry::install()?;
        let (source, mirror) = (context.cluster.connect()?, connect_to(context, self.to)?);
        let copier = MirrorCopier::begin(&source, &mirror, self.demote).await?;
        let host = mirror.host().clone();
        let process = Arc::new(MirrorProcess::new(source, mirror, self.bytes_per_second));
        let mut admin = None;
        if let Some(address) = self.admin {
            let process = Arc::clone(&process);
            let ready = admin::local_check(move || process.readiness());
            admin = Some(admin::serve(address, registry, ready, host.clock, &host.tasks).await?);
        }
        let position = copier.position();
        let text = || format!("copies the log from position {position} on, until stopped");
        context.output.one(&printed! { position, admin }, text)?;
        process.run(copier).await
    }
}

impl PromoteArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let mirror = context.cluster.connect()?;
        if !mirror.newest_layout().await?.layout.settings.is_mirror() {
            // An earlier run may have been interrupted.
            if self.source.is_none() {
                remove_lost_objects(&mirror).await;
            }
            forget_source(&mirror).await;
            let text = "the cluster is not a mirror, and already takes appends";
            return Err(Failure::conflict(text));
        }
        let source = self
            .source
            .map(|file| connect_to(context, file))
            .transpose()?;
        let decided = control::promote(&mirror, source.as_ref()).await?;
        let end = decided.layout.open_segment().start;
        if source.is_none() {
            remove_lost_objects(&mirror).await;
        }
        forget_source(&mirror).await;
        name_other_mirrors(&mirror, end).await;
        let last = last_time(&mirror, end.0).await?;
        let promoted = printed! {
            term: decided.layout.term,
            end,
            last: last.map(format_seconds),
            may_lack_records: source.is_none(),
        };
        context.output.one(&promoted, || {
            let last = promoted.last.as_ref();
            let last = last.map_or(String::new(), |last| format!(", appended {last}"));
            let lacks = if source.is_some() {
                "nothing is missing; the former source serves no clients until it follows this cluster, with `milonga cluster mirror`; start that before this log is trimmed, or it needs new servers"
            } else {
                "records that the source had from there on are missing"
            };
            format!("takes appends from position {end} on; the last record before it is the source's{last}; {lacks}")
        })
    }
}

/// Removes the objects whose snapshots were not copied yet, and names them.
async fn remove_lost_objects(promoted: &Log) {
    let policy = RetentionPolicy::of(&Objects::new(promoted));
    match policy.remove_lost().await {
        Ok(lost) => report_lost(&lost),
        Err(why) => notice(format_args!(
            "objects may lack their snapshots, and could not be checked ({why}); `milonga log trim 0 --force` removes lost ones, and trims nothing"
        )),
    }
    name_incomplete_objects(promoted).await;
}

/// Removes the copied cursor of a promoted mirror: it would keep records for a mirror that no
/// longer exists.
async fn forget_source(promoted: &Log) {
    let cursors = Cursors::of(&Objects::new(promoted));
    let name = cursor_of(promoted);
    let _ = cursors.remove(&name, CursorCondition::Always).await;
}

/// Names the copied cursors of the source's other mirrors: those cannot move them here.
async fn name_other_mirrors(promoted: &Log, end: Position) {
    let cursors = Cursors::of(&Objects::new(promoted));
    for other in copied_mirror_cursors(&cursors, end)
        .await
        .unwrap_or_default()
    {
        notice(format_args!(
            "the cursor `{other}` of another mirror blocks trims; run its `milonga cluster mirror` with this cluster as the source, or give it up with `milonga cursor delete {other}`"
        ));
    }
}

/// The time of the last record below `end`.
async fn last_time(log: &Log, end: u64) -> Outcome<Option<u64>> {
    let from = end.saturating_sub(SEARCH_MAX);
    let entries = log
        .read_range(Span::new(Position(from), Position(end)))
        .await?;
    Ok(entries
        .iter()
        .rev()
        .find_map(milonga_client::Entry::time_ms))
}
