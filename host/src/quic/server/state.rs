//! State shared by all connections of a server: its configuration, and the number of connections.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use milonga_wire::{Caller, FeatureLevel, MachineServer, Role, ServerName};
use quinn::crypto::rustls::QuicServerConfig;
use tokio::sync::Semaphore;

use crate::quic::byte_streams::ByteService;
use crate::quic::levels::{RequiredLevel, protocol_names};
use crate::quic::options::TransportOptions;
use crate::quic::quinn_runtime::WallClock;
use crate::sync::Mutex;
use crate::{Clock, Credentials, Service, WeakTasks};

/// Connections beyond the limit, for servers, caretakers and admins: a full server that refused
/// their probes would be taken for dead.
pub(super) const RESERVED_CONNECTIONS: usize = 256;

pub(super) const SERVER_FULL: &str =
    "the server accepts no more connections; close some, or try again later";

#[derive(Clone)]
pub(crate) enum StreamHandler {
    Calls(Arc<dyn Service>),
    Bytes(Arc<dyn ByteService>),
}

impl StreamHandler {
    /// The handler for a client that has asked for `server_name`, if there is one.
    pub(crate) fn route(&self, server_name: Option<&str>) -> Option<Self> {
        let Some((path, _)) = server_name.and_then(|name| name.split_once('.')) else {
            return Some(self.clone());
        };
        match self {
            Self::Calls(service) => service
                .route(MachineServer::of_path(path)?)
                .map(Self::Calls),
            Self::Bytes(_) => None,
        }
    }
}

pub(crate) struct ServerState {
    pub(crate) options: TransportOptions,
    pub(crate) credentials: Credentials,
    pub(crate) clock: Clock,
    pub(crate) tasks: WeakTasks,
    pub(crate) service: StreamHandler,
    /// By the level that they require.
    configs: BTreeMap<FeatureLevel, ServerConfigs>,
    level: RequiredLevel,
    /// A permit for each connection that the server may still accept.
    pub(crate) room: Semaphore,
    /// Connections by client name.
    clients: Mutex<BTreeMap<ServerName, usize>>,
    pub(crate) draining: AtomicBool,
}

impl fmt::Debug for ServerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerState")
            .field("room", &self.room)
            .finish_non_exhaustive()
    }
}

impl ServerState {
    pub(crate) fn new(
        options: TransportOptions,
        credentials: Credentials,
        clock: Clock,
        tasks: WeakTasks,
        service: StreamHandler,
        level: RequiredLevel,
    ) -> Self {
        let configs = |level| {
            (
                level,
                ServerConfigs::new(&options, &credentials, &clock, level),
            )
        };
        Self {
            configs: FeatureLevel::OLDEST.and_higher().map(configs).collect(),
            level,
            room: Semaphore::new(options.connections_max + RESERVED_CONNECTIONS),
            options,
            credentials,
            clock,
            tasks,
            service,
            clients: Mutex::default(),
            draining: AtomicBool::new(false),
        }
    }

    /// The configurations for new connections.
    pub(crate) fn configs(&self) -> &ServerConfigs {
        &self.configs[&*self.level.lock()]
    }

    /// Number of connections whose handshake has succeeded.
    pub(crate) fn connections(&self) -> usize {
        self.options.connections_max + RESERVED_CONNECTIONS - self.room.available_permits()
    }
}

/// QUIC configurations, one per kind of path.
pub(crate) struct ServerConfigs {
    pub(crate) loopback: Arc<quinn::ServerConfig>,
    pub(crate) network: Arc<quinn::ServerConfig>,
}

impl ServerConfigs {
    fn new(
        options: &TransportOptions,
        credentials: &Credentials,
        clock: &Clock,
        level: FeatureLevel,
    ) -> Self {
        let crypto = QuicServerConfig::try_from(credentials.server_config(protocol_names(level)))
            .expect("the provider has AES-128-GCM, which QUIC starts with");
        let crypto = Arc::new(crypto);
        let config = |loopback| {
            let mut config = quinn::ServerConfig::with_crypto(crypto.clone());
            config
                .transport_config(Arc::new(options.transport_config(loopback, false)))
                .time_source(Arc::new(WallClock(clock.clone())));
            Arc::new(config)
        };
        Self {
            loopback: config(true),
            network: config(false),
        }
    }
}

/// Counts a connection of one client name until it is dropped.
pub(crate) struct ClientSlot {
    state: Arc<ServerState>,
    name: ServerName,
}

impl ClientSlot {
    /// Fails with the reason if a reader or writer has reached its limit, or the server's.
    pub(crate) fn new(state: &Arc<ServerState>, caller: &Caller) -> Result<Self, String> {
        let mut clients = state.clients.lock();
        let count = clients.entry(caller.name.clone()).or_default();
        *count += 1;
        let counted = Self {
            state: state.clone(),
            name: caller.name.clone(),
        };
        let name = &caller.name;
        let own_max = state.options.connections_per_client_max;
        let is_one_too_many = *count > own_max;
        drop(clients);
        if caller.role.is_server() || caller.may(Role::Control) {
            Ok(counted)
        } else if is_one_too_many {
            Err(format!(
                "{name} has {own_max} connections to this server, the limit; close some, share one among the tasks of a process, or raise `client-connections`"
            ))
        } else if state.connections() > state.options.connections_max {
            tracing::warn!(%name, "connection refused: too many are open");
            Err(SERVER_FULL.to_owned())
        } else {
            Ok(counted)
        }
    }
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        let mut clients = self.state.clients.lock();
        if let Some(count) = clients.get_mut(&self.name) {
            *count -= 1;
            if *count == 0 {
                clients.remove(&self.name);
            }
        }
    }
}
