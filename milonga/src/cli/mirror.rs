//! `milonga cluster mirror` and `promote`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use milonga_archive::mirror::{MirrorProcess, Promotion, PromotionError, PromotionNotice, promote};
use milonga_archive::times::format_seconds;
use milonga_client::Log;
use milonga_client::control::transfer::MirrorCopier;

use super::connect::ClusterAccess;
use super::context::CommandContext;
use super::log::report_lost;
use crate::failure::Outcome;
use crate::output::{notice, printed};
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::front_ends::restore::skip_lost_revisions;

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
        let source = context.cluster.connect()?;
        let mirror = connect_to(context, self.to)?;
        let copier = MirrorCopier::begin(&source, &mirror, self.demote).await?;

        let host = mirror.host().clone();
        let process = Arc::new(MirrorProcess::new(source, mirror, self.bytes_per_second));
        let mut admin = None;
        if let Some(address) = self.admin {
            let process = Arc::clone(&process);
            let ready =
                admin::local_check(move || process.readiness().map_err(|why| why.to_string()));
            admin = Some(admin::serve(address, registry, ready, host.clock, &host.tasks).await?);
        }

        let position = copier.position();
        let text = || format!("copies the log from position {position} on, until stopped");
        context.output.one(&printed! { position, admin }, text)?;
        Ok(process.run(copier).await?)
    }
}

const RAISE_REVISIONS: &str = "etcd's revisions may not have been raised; run `milonga etcd --min-revision` for each keyspace before its clients return";

impl PromoteArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let mirror = context.cluster.connect()?;
        let source = self
            .source
            .map(|file| connect_to(context, file))
            .transpose()?;

        let is_forced = source.is_none();
        let promotion = promote(&mirror, source.as_ref(), &print_notice).await;
        if is_forced && matches!(promotion, Err(PromotionError::NotMirror)) {
            notice(format_args!(
                "if a forced promotion was interrupted, {RAISE_REVISIONS}"
            ));
        }
        let Promotion {
            term,
            end,
            last_time_ms,
        } = promotion?;
        if is_forced {
            let raised = Box::pin(skip_lost_revisions(&mirror, None)).await;
            raised.map_err(|why| {
                why.about(format!("the mirror is promoted, but {RAISE_REVISIONS}"))
            })?;
        }

        let promoted = printed! {
            term,
            end,
            last: last_time_ms.map(format_seconds),
            may_lack_records: is_forced,
        };
        context.output.one(&promoted, || {
            let last = promoted.last.as_ref().map_or(String::new(), |last| format!(", appended {last}"));
            let lacks = if source.is_some() {
                "nothing is missing; the former source serves no clients until it follows this cluster, with `milonga cluster mirror`; start that before this log is trimmed, or it needs new servers"
            } else {
                "records that the source had from there on are missing"
            };
            format!("takes appends from position {end} on; the last record before it is the source's{last}; {lacks}")
        })
    }
}

fn print_notice(finding: PromotionNotice) {
    match finding {
        PromotionNotice::LostObjects(names) => report_lost(&names),
        PromotionNotice::ObjectsUnchecked(why) => notice(format_args!(
            "objects may lack their snapshots, and could not be checked ({why}); `milonga log trim 0 --force` removes lost ones, and trims nothing"
        )),
        PromotionNotice::IncompleteObject(object) => notice(object),
        PromotionNotice::OtherMirror(cursor) => notice(format_args!(
            "the cursor `{cursor}` of another mirror blocks trims; run its `milonga cluster mirror` with this cluster as the source, or give it up with `milonga cursor delete {cursor}`"
        )),
    }
}
