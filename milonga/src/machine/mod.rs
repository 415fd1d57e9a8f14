//! `milonga start`: the process of one machine. It prepares a directory and a certificate, and then
//! runs a node with all roles (`milonga-node`).
//!
//! - `settings.rs` has the flags, and `listeners.rs` compares some with those of the others.
//! - `directory.rs` has the files, which `files.rs` offers to the node.
//! - `first_start.rs` begins a cluster, or joins one with a token.
//! - `certificates.rs` issues and renews the machine's own certificates, and `trust.rs` applies the
//!   cluster's trust record to them.
//! - `temporary.rs` gives a machine for tests its directory and its ports.
//! - `set_aside.rs` gives up a history that the cluster does not share.

mod certificates;
mod directory;
mod files;
mod first_start;
mod listeners;
mod set_aside;
pub(crate) mod settings;
mod temporary;
mod trust;

use std::sync::Arc;
use std::time::Duration;

use milonga_client::control::membership;
use milonga_client::{Log, Options};
use milonga_host::CredentialFiles;
use milonga_host::quic::NameCache;
use milonga_host::sync::Mutex;
use milonga_layout::LayoutConfig;
use milonga_logunit::UnitConfig;
use milonga_node::{Ending, MachineConfig, Roles};
use milonga_sequencer::SequencerConfig;
use milonga_wire::{Address, MachineServer, Role, WriteMode};
use sd_notify::NotifyState;

pub(crate) use self::directory::request_founding;
use self::directory::{MachineDirectory, Stage};
use self::files::DirectoryInUse;
use self::settings::MachineSettings;
use self::trust::CertificatesInUse;
use crate::failure::{Failure, Outcome};
use crate::output::{OutputFormat, ignore_closed_stdout, line};
use crate::serve::admin::MetricsRegistry;
use crate::serve::cache::machine_cache;
use crate::serve::endpoint::Endpoint;
use crate::serve::front_ends::plan::PlannedFrontends;
use crate::serve::front_ends::restore::{RestorePlan, restore_on_machine};
use crate::serve::front_ends::thread::{FrontendOwner, FrontendThread};
use crate::serve::listening::ListeningNode;
use crate::serve::platform::{NodeResources, ServerDirectories};
use crate::serve::{self, systemd};

/// Runs the machine until a signal stops it, or the cluster removes it.
pub(crate) async fn run(mut settings: MachineSettings, output: OutputFormat) -> Outcome {
    serve::limits::raise_descriptors();
    ignore_closed_stdout();
    let temporary = settings
        .temporary
        .then(|| temporary::prepare(&mut settings, output));
    let _deleted_at_the_end = temporary.transpose()?;

    let address = settings.advertised()?;
    let asked = &settings.front_ends.asked.0;
    let front_ends = PlannedFrontends::plan(asked, &settings.port_flags(), address.host())?;
    // The archiver reads the keys only once there is an archive.
    milonga_buckets::read_keys().map_err(Failure::failed)?;
    MetricsRegistry::install()?;

    let mut directory = MachineDirectory::open(&settings.dir)?;
    let mut backup = if set_aside::move_if_marked(&mut directory)? {
        // It has started itself again, perhaps with the `--restore` of its first start.
        None
    } else {
        first_start::open_backup(&settings, &directory).await?
    };
    let files = first_start::prepare(&settings, &address, &front_ends, &mut directory).await?;
    let stage = directory.state().stage.clone();

    // Until here a signal ends the process at once: nothing is served yet.
    let shutdown = serve::catch_signals()?;
    let machine = start(&settings, &address, directory, files, front_ends).await?;
    let host = &machine.endpoint.host;
    tracing::info!(%address, "others reach this machine here");
    systemd::report_started(host);

    let work = async {
        if let Stage::Founding { writes, .. } = stage {
            tokio::select! {
                biased;
                panic = host.tasks.until_panic() => return Ok(Ending::Panic(panic)),
                begun = begin_cluster(&machine, &address, writes, backup.as_mut()) => begun?,
            }
        }
        backup.take_if(|_| !settings.temporary);

        // A machine serves even if its output cannot be written.
        Ok(machine.node.run(&|| drop(line("ready"))).await?)
    };
    let outcome = tokio::select! {
        biased;
        _ = shutdown.requested(&host.tasks) => Ok(()),
        ended = work => match ended {
            Ok(Ending::Panic(panic)) => return Err(panic.into()),
            Ok(Ending::SetAside) => return Err(set_aside::start_again(&settings.dir)),
            Ok(Ending::Removed) => Ok(()),
            Err(failure) => Err(failure),
        },
    };

    systemd::notify(&[NotifyState::Stopping]);
    machine.drain().await;
    if let Some(plan) = backup.filter(|_| settings.temporary) {
        plan.discard().await;
    }
    outcome
}

/// Starts the node with the certificate in `files`.
async fn start(
    settings: &MachineSettings,
    address: &Address,
    mut directory: MachineDirectory,
    files: CredentialFiles,
    front_ends: PlannedFrontends,
) -> Outcome<ListeningNode> {
    let cache = machine_cache(&settings.dir);
    let endpoint = Endpoint::open(&files, settings.client_connections(), cache)?;
    let caller = &endpoint.caller;
    if caller.role != Role::Machine {
        return Err(Failure::failed(format!(
            "a certificate of role {} may not run a machine; issue one with `milonga certs issue --role machine`",
            caller.role
        )));
    }
    caller.name.check_machine()?;
    let is_outside = settings.outside_files().is_some();
    directory.claim(caller, is_outside)?;
    endpoint.reload_certificates(files.clone());

    let peers = [&directory.state().peers[..], &settings.peers].concat();
    let log = Log::new(
        endpoint.host.clone(),
        caller.clone(),
        vec![],
        Options::default(),
    );
    let inherits_logins =
        listeners::check_change(settings, &front_ends, &directory, &log, &peers).await?;

    let directory = Arc::new(Mutex::new(directory));
    let trust = Arc::new(CertificatesInUse::new(&directory, &files, &endpoint)?);

    // The front ends find the cluster through this machine.
    let clients = certificates::client_config(vec![address.clone()], files.clone());
    let roles = Roles::Machine(Box::new(MachineConfig {
        address: address.clone(),
        peers,
        layout: LayoutConfig::new(caller.name.clone(), &settings.layout),
        sequencer: SequencerConfig::new(caller.name.clone(), vec![], &settings.sequencer),
        unit: UnitConfig::new(caller.name.clone(), vec![], &settings.unit),
        return_after: Duration::from_millis(settings.return_after_ms),
        front_ends: FrontendThread::for_all(
            front_ends.into_roles(),
            &clients,
            FrontendOwner::Machine,
            Some(&endpoint.credentials.trust()),
            inherits_logins,
            endpoint.host.cache.as_ref(),
        ),
        files: Arc::new(DirectoryInUse {
            directory,
            trust,
            address: address.clone(),
            clock: endpoint.host.clock.clone(),
            own_credentials: (!is_outside).then(|| endpoint.credentials.clone()),
        }),
    }));
    let resources = NodeResources {
        directories: ServerDirectories::Below(settings.dir.clone()),
        audit: settings.audit.clone(),
        caretaker: Some(files),
        inline: None,
    };
    ListeningNode::start(endpoint, resources, roles, &settings.listen, settings.admin).await
}

/// Begins the cluster, or ends an attempt that was interrupted.
async fn begin_cluster(
    machine: &ListeningNode,
    address: &Address,
    writes: WriteMode,
    backup: Option<&mut RestorePlan>,
) -> Outcome {
    let Endpoint { host, caller, .. } = &machine.endpoint;
    let cluster = caller.cluster;
    NameCache::default().await_lookup(address).await;

    let options = Options::default()
        .with_reconfigure(false)
        .with_maintain(false);
    let seeds = vec![MachineServer::Layout.address_on(address)];
    let log = Log::new(host.clone(), caller.clone(), seeds, options);

    let decided = machine
        .node
        .layout_server()
        .and_then(|server| server.last_decided());
    if let Some(backup) = backup {
        tracing::info!(%cluster, "restoring the backup into a new cluster");
        restore_on_machine(backup, &log, address, writes, &|_, _| {}).await?;
    } else if decided.is_none() {
        membership::found_cluster(&log, address, writes).await?;
        tracing::info!(%cluster, "began a new cluster");
    }
    Ok(())
}
