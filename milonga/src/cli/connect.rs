//! Connections of a command to its cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcetera::BaseStrategy;
use milonga_client::{ClusterConfig, Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Transport, join_all};
use milonga_wire::TraceId;

use crate::dev::CLUSTER_FILE;
use crate::failure::{Failure, Outcome};
use crate::output::notice;

pub(crate) const DEV_DIR: &str = "milonga-dev";

/// Deadline if the cluster's `milonga dev` is stopped: it may be starting.
const STOPPED_DEADLINE: Duration = Duration::from_secs(2);
/// Time to send the last packets. While a server is down, every command waits this long at its end.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

/// The cluster that the command line selects, and connections to it.
#[derive(Clone, Default)]
pub(crate) struct ClusterAccess {
    pub(crate) file: Option<PathBuf>,
    pub(crate) deadline: Option<Duration>,
    /// Traces the requests of this command.
    pub(crate) trace: bool,
    /// Clients of this command, with the transports that deliver their last packets. Clones share
    /// them.
    pub(crate) open: Arc<Mutex<Vec<(Log, Transport)>>>,
}

impl ClusterAccess {
    /// The given cluster file, or the first default path that exists.
    pub(crate) fn path(&self) -> Outcome<PathBuf> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let usual = default_paths();
        // Treat an inaccessible file as existing: reading it reports the reason.
        let is_there = |path: &&PathBuf| path.try_exists().unwrap_or(true);
        usual.iter().find(is_there).cloned().ok_or_else(|| {
            Failure::failed(format!(
                "no cluster is configured; expected ./{CLUSTER_FILE}; \
                 try --cluster FILE, MILONGA_CLUSTER=FILE, or `milonga dev`"
            ))
        })
    }

    pub(crate) fn config(&self) -> Outcome<ClusterConfig> {
        Ok(ClusterConfig::load(&self.path()?)?)
    }

    /// Creates a client without contacting a server. Requires a runtime.
    pub(crate) fn connect(&self) -> Outcome<Log> {
        self.connect_with(|_| {})
    }

    /// Creates a client that repairs nothing, even with a control certificate. `deadline` is the
    /// default.
    pub(crate) fn connect_passive(&self, deadline: Option<Duration>) -> Outcome<Log> {
        self.connect_with(|options| {
            options.reconfigure = false;
            options.resolve_holes = false;
            options.deadline = self.deadline.or(deadline).unwrap_or(options.deadline);
        })
    }

    pub(crate) fn connect_with(&self, change: impl FnOnce(&mut Options)) -> Outcome<Log> {
        let mut config = self.config()?;
        if let Some(deadline) = self.deadline {
            // A call must not outlast the operation.
            let call = config.options().call.min(deadline).as_millis().max(1);
            config.call_ms = Some(call as u64);
        }

        let cache = crate::serve::cache::temporary_cache();
        let (mut log, transport) =
            config.connect_on(|host| milonga_host::Host { cache, ..host })?;
        if self.trace {
            let trace = TraceId(log.host().random.id());
            notice(format_args!(
                "trace {trace}: also in the logs of the servers"
            ));
            log = log.traced(trace);
        }
        self.open.lock().push((log.clone(), transport));

        let mut options = log.options().clone();
        if let Some(deadline) = self.deadline {
            options.deadline = deadline;
        } else if self.is_stopped()? {
            options.deadline = options.deadline.min(STOPPED_DEADLINE);
        }
        change(&mut options);
        Ok(log.with_options(options))
    }

    /// Tells whether the cluster belongs to a stopped `milonga dev`.
    fn is_stopped(&self) -> Outcome<bool> {
        let file = self.path()?;
        Ok(file.parent().is_some_and(crate::dev::is_stopped))
    }

    /// Closes all connections, so that no server waits for this command.
    pub(crate) async fn close(&self) {
        let open = std::mem::take(&mut *self.open.lock());
        let goodbyes = join_all(open.iter().map(|(_, transport)| transport.close()));
        // Stopped servers do not answer.
        let _ = Clock::real().within(CLOSE_TIMEOUT, goodbyes).await;
    }
}

fn default_paths() -> Vec<PathBuf> {
    let user = etcetera::choose_base_strategy().ok();
    let mut places = vec![
        PathBuf::from(CLUSTER_FILE),
        Path::new(DEV_DIR).join(CLUSTER_FILE),
    ];
    places.extend(user.map(|user| user.config_dir().join("milonga/cluster.toml")));
    places
}

#[cfg(test)]
mod tests {
    use milonga_host::net::NetworkRequest;
    use milonga_host::{
        CredentialFiles, Credentials, Random, Responder, Service, Tasks, TransportOptions,
    };
    use milonga_wire::{Caller, Role};

    use super::*;

    /// A service that refuses everything.
    struct Mute;

    impl Service for Mute {
        fn serve(&self, _: &Caller, _: NetworkRequest, respond: Responder) {
            respond.send(Err(milonga_wire::Refusal::NotListed));
        }
    }

    /// A draining server waits for its clients, so a command must close its connections.
    #[tokio::test]
    async fn a_finished_command_closes_its_connections() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::real();
        let random = Random::real();
        let tasks = Tasks::new();
        milonga_certs::create_authority(dir.path(), &clock, &random, 1, false).unwrap();
        for (role, name) in [(Role::Layout, "server"), (Role::Reader, "client")] {
            let member = milonga_certs::ClusterMember::new(role, name.parse().unwrap());
            milonga_certs::issue(dir.path(), &member, &clock, 1, false).unwrap();
        }
        let files = CredentialFiles {
            certificate: dir.path().join("server.pem"),
            key: dir.path().join("server.key"),
            authorities: dir.path().join("ca.pem"),
        };
        let shown = Credentials::load(&files, &clock).unwrap();
        let options = TransportOptions::default();
        let server = Transport::bind(options, shown, clock.clone(), random, &tasks).unwrap();
        let listen = "127.0.0.1:0".parse().unwrap();
        let handle = server.serve(&listen, Arc::new(Mute)).await.unwrap();
        let file = dir.path().join(CLUSTER_FILE);
        let text = format!(
            "layout = [\"{}\"]\nca = \"ca.pem\"\ncert = \"client.pem\"\nkey = \"client.key\"\n",
            handle.local_address()
        );
        std::fs::write(&file, text).unwrap();
        let cluster = ClusterAccess {
            file: Some(file),
            ..ClusterAccess::default()
        };

        let log = cluster.connect().unwrap().with_deadline(Duration::ZERO);
        assert!(log.end().await.is_err());
        assert_eq!(handle.connections(), 1);
        drop(log);
        cluster.close().await;
        let left = async {
            while handle.connections() > 0 {
                tokio::task::yield_now().await;
            }
        };
        // The idle timeout would take twice as long.
        assert!(clock.within(Duration::from_secs(5), left).await.is_ok());
    }
}
