//! Local clusters: processes for `milonga dev`, threads for tests.

mod child;
mod control;
mod files;
mod folder;
mod front_ends;
mod plan;
mod process;
mod supervisor;
mod thread;
pub(crate) mod write_mode;

use std::path::{Path, PathBuf};

use milonga_client::Log;
use milonga_host::Transport;
use milonga_wire::WriteMode;
use tempfile::TempDir;

pub(crate) use self::child::ClusterChild;
pub(crate) use self::control::{ControlRequest, ControlVerb, ask, is_stopped};
pub(crate) use self::folder::CLUSTER_FILE;

use self::control::{ControlReply, ControlSocket};
use self::files::CaretakerOptions;
use self::front_ends::{DevFrontends, FrontendFlags};
use self::plan::ClusterShape;
use self::supervisor::DevSupervisor;
use self::write_mode::write_mode;
use crate::failure::{Failure, Outcome};
use crate::output::{line, notice};
use crate::serve::front_ends::restore::BackupToRestore;

/// Options of `milonga dev`.
#[derive(Debug, clap::Args)]
pub(crate) struct DevOptions {
    /// Order in which clients write to the units of a chain. An existing cluster is switched to it
    /// [default: parallel for a new cluster; an existing one keeps its mode].
    #[arg(long, value_name = "MODE", value_parser = write_mode())]
    writes: Option<WriteMode>,
    /// First port of a new cluster [default: free ports, chosen once].
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
    /// Runs all servers as threads of this process.
    #[arg(long)]
    in_process: bool,
    #[command(flatten)]
    backup: BackupToRestore,
    #[command(flatten)]
    front_ends: FrontendFlags,
    /// `None` for the existing cluster, or the default shape.
    #[command(flatten)]
    shape: Option<ClusterShape>,
    #[command(flatten)]
    care: CaretakerOptions,
}

impl DevOptions {
    /// Runs the cluster in `dir` until a signal ends it.
    pub(crate) async fn run_until_signal(self, dir: &Path) -> Outcome {
        // Flags or a backup that are refused must leave no new directory behind.
        let planned = self.front_ends.plan()?;
        let backup = self.backup.open().await?;
        let shutdown = crate::serve::catch_signals()?;
        let mut supervisor = DevSupervisor::open(
            dir,
            self.in_process,
            self.shape,
            self.port_base,
            self.care,
            self.writes,
        )
        .await?;
        if let Some(backup) = backup {
            supervisor.restore(backup)?;
        }

        let mut socket = ControlSocket::open(supervisor.dir())?;
        let tasks = milonga_host::Tasks::new();
        let mut ending = std::pin::pin!(shutdown.requested(&tasks));
        let is_mirror = tokio::select! {
            biased;
            signal = &mut ending => {
                notice(format_args!("{signal} while starting"));
                return supervisor.stop_all().await;
            }
            started = supervisor.start() => {
                // Draining servers would wait for this client.
                let (log, transport) = started?;
                transport.close().await;
                log.is_mirror()
            }
        };

        let mut frontends = DevFrontends::default();
        match frontends.start(planned, &supervisor.cluster_file()).await {
            // The trim that frees the disk needs the servers, and so does the copier of a mirror.
            Err(failure) if supervisor.is_full || is_mirror => report_front_end(&failure),
            started => started?,
        }
        print_servers(&supervisor)?;

        loop {
            tokio::select! {
                biased;
                signal = &mut ending => {
                    notice(format_args!("{signal}: draining"));
                    frontends.stop().await;
                    return supervisor.stop_all().await;
                }
                request = socket.next() => {
                    let answer = handle_request(&mut supervisor, &request.asked).await;
                    request.answer(&answer).await;
                }
                (name, how) = supervisor.next_end() => {
                    let dir = supervisor.dir().display();
                    notice(format_args!("{name} ended ({how}); start it with `milonga dev restart {name} --dir {dir}`"));
                    supervisor.note_end(&name)?;
                    if supervisor.has_ended() {
                        return Err(Failure::failed("every server has ended; start `milonga dev` again"));
                    }
                }
            }
        }
    }
}

fn report_front_end(failure: &Failure) {
    notice(format_args!(
        "{failure}; the servers keep running, and `milonga etcd`, `milonga kafka` or `milonga http` starts a front end"
    ));
}

/// Prints the servers and the cluster file, then `ready` once appends work.
fn print_servers(supervisor: &DevSupervisor) -> Outcome {
    for listed in supervisor.listed() {
        notice(listed);
    }
    if let Some(writes) = supervisor.switched_to {
        notice(format_args!("switched the cluster to {writes} writes"));
    }
    notice(format_args!(
        "use it with:  export MILONGA_CLUSTER={}",
        supervisor.cluster_file().display()
    ));
    if supervisor.is_full {
        notice("the disk is full: appends wait for free space; see `milonga cluster status`");
        return Ok(());
    }
    line("ready")
}

async fn handle_request(supervisor: &mut DevSupervisor, asked: &ControlRequest) -> ControlReply {
    let name = &asked.name;
    let kill = asked.kill;
    let outcome = match asked.verb {
        ControlVerb::Stop => supervisor.stop_one(name, kill).await.map(|()| None),
        ControlVerb::Restart => supervisor
            .restart_one(name, kill, asked.program.as_deref())
            .await
            .map(Some),
    };
    outcome.into()
}

/// A cluster in this process, for tests of programs that use Milonga: real sockets, TLS, files and
/// fsync, with a thread per server. Dropping it stops the servers at once, like a crash, and
/// removes its temporary directory.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = milonga::DevCluster::start().await?;
/// let position = cluster.log().append("hello").await?;
/// assert_eq!(position.0, 0);
/// cluster.stop().await?;
/// # Ok(())
/// # }
/// ```
pub struct DevCluster {
    log: Log,
    transport: Transport,
    supervisor: DevSupervisor,
    /// Dropped after the servers that use it.
    _own: Option<TempDir>,
}

/// Options of a [`DevCluster`].
#[derive(Clone, Debug, Default)]
pub struct DevBuilder {
    shape: ClusterShape,
    dir: Option<PathBuf>,
    writes: Option<WriteMode>,
}

impl DevCluster {
    /// Starts a chain of two units, a layout server and a sequencer in a temporary directory:
    /// enough for most tests.
    ///
    /// # Errors
    /// If a server does not start.
    pub async fn start() -> Result<Self, Failure> {
        Self::builder().start().await
    }

    /// Options for another shape or directory.
    pub fn builder() -> DevBuilder {
        DevBuilder {
            shape: ClusterShape {
                chains: 1,
                replicas: 2,
                layout_servers: 1,
                standbys: 0,
                spares: 0,
                ..ClusterShape::default()
            },
            dir: None,
            writes: None,
        }
    }

    /// A connected client with an admin certificate.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The cluster file, for `milonga --cluster` and [`milonga_client::ClusterConfig::load`].
    /// Beside it, `reader.toml`, `writer.toml` and `control.toml` use certificates with fewer
    /// rights.
    pub fn config_path(&self) -> PathBuf {
        self.supervisor.cluster_file()
    }

    /// Names of the servers.
    pub fn servers(&self) -> Vec<String> {
        let listed = self.supervisor.listed();
        listed.into_iter().map(|listed| listed.name).collect()
    }

    /// Stops a server at once, like a crash.
    ///
    /// # Errors
    /// If there is no server of this name.
    pub async fn kill(&mut self, name: &str) -> Result<(), Failure> {
        self.supervisor.stop_one(name, true).await
    }

    /// Restarts a server, after a crash if it is still running.
    ///
    /// # Errors
    /// If there is no server of this name, or if it does not start.
    pub async fn restart(&mut self, name: &str) -> Result<(), Failure> {
        self.supervisor
            .restart_one(name, true, None)
            .await
            .map(drop)
    }

    /// Shuts down all servers gracefully.
    ///
    /// # Errors
    /// If the directory no longer exists.
    pub async fn stop(mut self) -> Result<(), Failure> {
        self.transport.close().await;
        self.supervisor.stop_all().await
    }
}

impl DevBuilder {
    /// Number of chains.
    #[must_use]
    pub fn chains(mut self, count: u16) -> Self {
        self.shape.chains = count;
        self
    }

    /// Log units per chain.
    #[must_use]
    pub fn replicas(mut self, count: u16) -> Self {
        self.shape.replicas = count;
        self
    }

    /// Number of layout servers: 1, 3 or 5.
    #[must_use]
    pub fn layout_servers(mut self, count: u16) -> Self {
        self.shape.layout_servers = count;
        self
    }

    /// Number of standby sequencers.
    #[must_use]
    pub fn standbys(mut self, count: u16) -> Self {
        self.shape.standbys = count;
        self
    }

    /// Positions per stripe.
    #[must_use]
    pub fn stripe_width(mut self, width: u32) -> Self {
        self.shape.stripe_width = width;
        self
    }

    /// Selects how clients write to a chain: head to tail, or to all units at once, which is the
    /// default. A cluster that exists in [`Self::dir`] is switched to this mode.
    #[must_use]
    pub fn writes(mut self, mode: WriteMode) -> Self {
        self.writes = Some(mode);
        self
    }

    /// Keeps the cluster in `dir`, for a later start.
    #[must_use]
    pub fn dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.dir = Some(dir.into());
        self
    }

    /// Starts the cluster.
    ///
    /// # Errors
    /// If a server does not start.
    pub async fn start(self) -> Result<DevCluster, Failure> {
        let own = self
            .dir
            .is_none()
            .then(tempfile::tempdir)
            .transpose()
            .map_err(|why| Failure::failed(format!("no temporary directory: {why}")))?;
        let temporary = own.as_ref().map(|own| own.path().to_owned());
        let dir = self.dir.or(temporary).unwrap_or_default();

        let mut supervisor = DevSupervisor::open(
            &dir,
            true,
            Some(self.shape),
            None,
            CaretakerOptions::default(),
            self.writes,
        )
        .await?;
        let (log, transport) = supervisor.start().await?;
        Ok(DevCluster {
            log,
            transport,
            supervisor,
            _own: own,
        })
    }
}
