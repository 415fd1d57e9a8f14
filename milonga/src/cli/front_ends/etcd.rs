//! `milonga etcd`: serves etcd's clients.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use milonga_client::SpaceClass;
use milonga_etcd::{EtcdSnapshot, Frontend};
use milonga_objects::Objects;
use serde::Serialize;

use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::notice;
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::front_ends::etcd::{EtcdAssembly, EtcdOptions};
use crate::serve::readiness;

#[derive(Serialize)]
struct PrintedFrontend<'a> {
    url: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    admin: Option<SocketAddr>,
    /// Revision of the imported snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    imported: Option<i64>,
}

pub(super) async fn run(context: &CommandContext, options: EtcdOptions) -> Outcome {
    if options.listen.ip().is_unspecified() && options.advertise.is_none() {
        return Err(Failure::usage(
            "some clients connect to the advertised address, which cannot be 0.0.0.0; \
                 pass --advertise https://HOST:PORT",
        ));
    }
    // First, so that an unusable file leaves no keyspace behind.
    let snapshot = options
        .import
        .as_deref()
        .map(|path| read_snapshot(path, &options))
        .transpose()?;
    let metrics = MetricsRegistry::install()?;
    let log = context.cluster.connect()?;
    let config = context.cluster.config()?;
    let started = Arc::new(OnceLock::<Frontend>::new());
    let mut admin = None;
    if let Some(address) = options.admin {
        let started = started.clone();
        let host = log.host();
        let ready = move || match started.get().map(Frontend::is_cut_off) {
            None => Err("starting".to_owned()),
            Some(true) => Err("the keyspace cannot be read from the log".to_owned()),
            Some(false) => Ok(()),
        };
        let metrics = metrics.clone();
        let clock = host.clock.clone();
        let ready = readiness::of_front_end(log.with_space(SpaceClass::Essential), ready);
        admin = Some(admin::serve(address, metrics, ready, clock, &host.tasks).await?);
    }
    let keyspace = options.keyspace.clone();
    let min_revision = options.min_revision;
    let is_new = Objects::new(&log).look_up(&keyspace).await?.is_none();
    let assembly = EtcdAssembly::bind(metrics, &log, &config, options).await?;
    let frontend = assembly.server.frontend();
    if is_new {
        notice(format_args!("created the keyspace `{keyspace}`"));
    }
    let imported = match snapshot {
        Some(snapshot) => Some(frontend.import(snapshot).await),
        None => None,
    };
    let imported = imported.transpose().map_err(Failure::failed)?;
    if let Some(revision) = min_revision {
        let raised = frontend.raise_revision(revision).await;
        if raised.map_err(Failure::unavailable)? {
            notice(format_args!("raised the revision to {revision}"));
        }
    }
    let shutdown = crate::serve::catch_signals()?;
    let _ = started.set(frontend.clone());
    let url = assembly.server.url();
    let printed = PrintedFrontend {
        url,
        admin,
        imported: imported.map(|imported| imported.revision),
    };
    context.output.one(&printed, || {
        let served = format!("etcd's clients are served at {url}");
        imported.map_or(served.clone(), |imported| {
            let versions = imported.versions;
            let revision = imported.revision;
            format!("imported {versions} versions of keys, up to revision {revision}\n{served}")
        })
    })?;
    let stop = shutdown.requested(&log.host().tasks).map(drop);
    assembly.run(stop).await
}

fn read_snapshot(path: &Path, options: &EtcdOptions) -> Outcome<EtcdSnapshot> {
    let named = |why: String| Failure::failed(format!("{}: {why}", path.display()));
    let file = milonga_host::fs::map_closed_file(path).map_err(|why| named(why.to_string()))?;
    let mut snapshot = EtcdSnapshot::read(&file).map_err(|error| named(error.to_string()))?;
    if options.without_users {
        snapshot.remove_users();
    }
    if !options.keep_revisions {
        snapshot.skip_lost_revisions(milonga_host::Clock::real().wall_ms());
        notice(format_args!(
            "the import raises the revision and compacts the history, since --keep-revisions is not given"
        ));
    }
    for warning in snapshot.warnings() {
        notice(format_args!("warning: {warning}"));
    }
    Ok(snapshot)
}
