//! Calls from a machine's sequencer and log units to its own layout server, without QUIC.
//!
//! Each read of the log's end makes such a call, and so does each report of progress. Both sides
//! run on one thread, where packets would only cost time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{BoxFuture, CallError, Clock, Host, Moment, Network, Peer, Responder, Service};
use milonga_wire::{Address, Caller, FeatureLevel, Request, ServerName};
use tokio::sync::oneshot;

/// The machine's network, with a shortcut to its layout server.
pub(super) struct LocalCalls {
    net: Arc<dyn Network>,
    clock: Clock,
    caller: Caller,
    address: Address,
    /// Weak, since the server keeps its directory locked.
    server: Weak<dyn Service>,
}

impl LocalCalls {
    /// Returns a host whose requests for the layout server at `address` go straight to `server`.
    pub(super) fn host(
        host: &Host,
        caller: &Caller,
        address: Address,
        server: Weak<dyn Service>,
    ) -> Host {
        let net = Arc::new(Self {
            net: Arc::clone(&host.net),
            clock: host.clock.clone(),
            caller: caller.clone(),
            address,
            server,
        });
        Host {
            net,
            ..host.clone()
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
        let is_own_name = |name: &ServerName| name.is_on(&self.caller.name);
        let is_local = peer.address == self.address
            && peer.name.as_ref().is_none_or(is_own_name)
            && matches!(request.head.request, Request::Layout(_));
        let Some(server) = self.server.upgrade().filter(|_| is_local) else {
            return self.net.call(peer, request, within);
        };
        let (answer, answered) = oneshot::channel();
        let respond = Responder::new(request.head.id, |head, payload| {
            let reply = head.reply;
            let _ = answer.send(NetworkResponse { reply, payload });
        });
        server.serve(&self.caller, request, respond);
        Box::pin(async move {
            match self.clock.within(within, answered).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(_)) => Err(CallError::Lost {
                    peer: peer.to_string(),
                    why: "it dropped the request".to_owned(),
                }),
                Err(_) => Err(CallError::Deadline {
                    peer: peer.to_string(),
                    waited: within,
                }),
            }
        })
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
        self.net.round_trip(peer)
    }
}
