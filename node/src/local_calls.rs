//! Calls within the process of a machine, without QUIC.
//!
//! Its sequencer and log units call its layout server so, and its front ends call its sequencer,
//! log units and archiver. The server gets the request on the caller's thread, and checks it like
//! any other. That saves two datagrams, their encryption, and two wake-ups of a thread.
//!
//! Descriptions and metrics still take the network, and so do the probes of layout servers and
//! caretakers. So a machine's health is judged by the way that others must take.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{
    BoxFuture, CallError, Clock, Host, Moment, Network, Peer, Responder, Service, WeakTasks,
};
use milonga_wire::{
    Address, Caller, FeatureLevel, LayoutRequest, MachineServer, Request, ServerName,
};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// Bytes of payload in the unanswered requests of one host, as for one connection (FLOW-1).
const UNANSWERED_BYTES_MAX: usize = 64 << 20;

type ServerLookup = dyn Fn(MachineServer) -> Option<Arc<dyn Service>> + Send + Sync;

/// Servers of this machine that can be called directly, with the rights of its certificate.
#[derive(Clone)]
pub(crate) struct LocalServers {
    caller: Caller,
    address: Address,
    find: Arc<ServerLookup>,
    /// Set if the layout server is called directly only for the records of its archiver.
    is_for_front_ends: bool,
    /// The runtime and the tasks of the servers.
    runtime: Handle,
    tasks: WeakTasks,
}

/// A network with a shortcut to some servers.
struct LocalCalls {
    net: Arc<dyn Network>,
    clock: Clock,
    servers: LocalServers,
    room: Arc<Semaphore>,
}

impl LocalServers {
    /// Offers the servers that `find` returns, of the machine at `address`. Call it on their
    /// runtime. `find` must not keep them alive, since they lock their directories.
    pub(crate) fn new(
        host: &Host,
        caller: &Caller,
        address: &Address,
        find: impl Fn(MachineServer) -> Option<Arc<dyn Service>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            caller: caller.clone(),
            address: address.clone(),
            find: Arc::new(find),
            is_for_front_ends: false,
            runtime: Handle::current(),
            tasks: host.tasks.downgrade(),
        }
    }

    /// The same servers, for callers that learn of layouts over the network, like any client.
    pub(crate) fn for_front_ends(self) -> Self {
        Self {
            is_for_front_ends: true,
            ..self
        }
    }

    /// Returns a host whose requests for these servers go straight to them.
    pub(crate) fn attach(&self, host: Host) -> Host {
        let net = Arc::new(LocalCalls {
            net: host.net,
            clock: host.clock.clone(),
            servers: self.clone(),
            room: Arc::new(Semaphore::new(UNANSWERED_BYTES_MAX)),
        });
        Host { net, ..host }
    }

    fn takes(&self, request: &Request) -> bool {
        match request {
            Request::Layout(LayoutRequest::ReadArchive { .. })
            | Request::Sequencer(_)
            | Request::Unit(_) => true,
            Request::Layout(_) => !self.is_for_front_ends,
            _ => false,
        }
    }

    fn server_at(&self, peer: &Peer) -> Option<Arc<dyn Service>> {
        // An earlier machine may have had this address.
        let is_own_name = |name: &ServerName| name.is_on(&self.caller.name);
        if peer.address.socket() != self.address.socket()
            || !peer.name.as_ref().is_none_or(is_own_name)
        {
            return None;
        }
        (self.find)(peer.address.server()?)
    }

    fn serve(&self, server: &dyn Service, request: NetworkRequest, respond: Responder) {
        // The tasks that a server starts must outlive the caller's runtime.
        let _inside = self.runtime.enter();

        // A panic may leave the server's state half changed (NODE-2).
        let _guard = self.tasks.panic_guard("requests");
        server.serve(&self.caller, request, respond);
    }
}

impl LocalCalls {
    async fn call_directly(
        &self,
        server: Arc<dyn Service>,
        peer: &Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> Result<NetworkResponse, CallError> {
        let mut is_sent = false;
        let call = async {
            let bytes = request.payload.len().min(UNANSWERED_BYTES_MAX) as u32;
            let room = Arc::clone(&self.room).acquire_many_owned(bytes).await;

            let (answer, answered) = oneshot::channel();
            let respond = Responder::new(request.head.id, |head, payload| {
                drop(room);
                let reply = head.reply;
                let _ = answer.send(NetworkResponse { reply, payload });
            });
            is_sent = true;
            self.servers.serve(&*server, request, respond);
            answered.await
        };

        match self.clock.within(within, call).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(CallError::Lost {
                peer: peer.to_string(),
                why: "it dropped the request".to_owned(),
            }),
            Err(_) if is_sent => Err(CallError::Deadline {
                peer: peer.to_string(),
                waited: within,
            }),
            Err(_) => Err(CallError::NotSent {
                peer: peer.to_string(),
                why: "too many bytes are in flight; wait for replies".to_owned(),
            }),
        }
    }
}

impl Network for LocalCalls {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        if self.servers.takes(&request.head.request)
            && let Some(server) = self.servers.server_at(peer)
        {
            return Box::pin(self.call_directly(server, peer, request, within));
        }
        self.net.call(peer, request, within)
    }

    fn await_quiet<'a>(&'a self, peers: &'a [Peer]) -> BoxFuture<'a, usize> {
        self.net.await_quiet(peers)
    }

    fn stop_waiting_for(&self, peer: &Peer) {
        self.net.stop_waiting_for(peer);
    }

    fn heard_at(&self, peer: &Peer) -> Option<Moment> {
        self.net.heard_at(peer)
    }

    fn level_of(&self, peer: &Peer) -> Option<FeatureLevel> {
        self.net.level_of(peer)
    }

    fn require_level(&self, level: FeatureLevel) {
        self.net.require_level(level);
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        match self.servers.server_at(peer) {
            Some(_) => Some(Duration::ZERO),
            None => self.net.round_trip(peer),
        }
    }
}

#[cfg(test)]
mod tests;
