//! Typed calls to one server: the kind of a request determines the kind of its reply.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::net::probe_timeout;
use milonga_host::{CallError, Host, Peer};
use milonga_wire::{
    Address, ArchiveAnswer, ArchiveQuery, ClusterId, FeatureLevel, Identity, Layout, LayoutReply,
    LayoutRequest, MachineReply, MachineRequest, Payload, Refusal, Reply, Request, RequestHead,
    RequestTarget, SequencerReply, SequencerRequest, ServerDescription, ServerEntry, ServerKind,
    ServerName, SpaceClass, Span, Term, TraceId, UnitReply, UnitRequest,
};
use tracing::Instrument;

use crate::cluster::read_size::ReadSizes;

/// Least round trip time to the sequencer at which a client does extra work to save one.
pub(crate) const FAR: Duration = Duration::from_millis(5);

/// A layout server's write may take this many times a call's timeout. It has two syncs, and a vote
/// that times out leaves the cluster sealed. A server that is down fails sooner (QUIC-4).
const WRITE_TIMEOUT_TIMES: u32 = 4;

/// The error of one call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ServerFailure {
    /// The server refused. Nothing changed.
    #[error("{0}: {1}")]
    Refused(String, Refusal),
    /// No reply. Unless the error says otherwise, the request may have been carried out.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl ServerFailure {
    /// The name of the server that refused or did not answer, if a layout names it.
    pub(crate) fn server(&self) -> Option<ServerName> {
        let peer = match self {
            Self::Refused(server, _) => server,
            Self::Call(
                CallError::NotSent { peer, .. }
                | CallError::Untrusted { peer, .. }
                | CallError::PortClosed { peer }
                | CallError::Lost { peer, .. }
                | CallError::Deadline { peer, .. }
                | CallError::Protocol { peer, .. },
            ) => peer,
        };
        // A peer prints as its name and its address, or as its address alone, which is not a name.
        peer.split(' ').next()?.parse().ok()
    }

    /// True if the server did nothing: it refused, or the request was not sent.
    pub(crate) fn proves_unserved(&self) -> bool {
        match self {
            Self::Refused(..) => true,
            Self::Call(error) => {
                matches!(
                    error,
                    CallError::NotSent { .. }
                        | CallError::Untrusted { .. }
                        | CallError::PortClosed { .. }
                )
            }
        }
    }

    /// The refusal, if the server gave one.
    pub(crate) fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(_, refusal) => Some(refusal),
            Self::Call(_) => None,
        }
    }
}

/// Sends requests to the servers of one cluster.
#[derive(Clone)]
pub(crate) struct Calls {
    host: Host,
    /// The cluster that every request names.
    pub(crate) cluster: ClusterId,
    /// Timeout of a call.
    pub(crate) within: Duration,
    read_sizes: Arc<ReadSizes>,
    /// Set if the calls are traced.
    pub(crate) trace: Option<TraceId>,
    /// The class of space for new records (3.8).
    pub(crate) space: SpaceClass,
}

impl Calls {
    pub(crate) fn new(host: Host, cluster: ClusterId, within: Duration) -> Self {
        Self {
            host,
            cluster,
            within,
            read_sizes: Arc::default(),
            trace: None,
            space: SpaceClass::Bulk,
        }
    }

    /// The same calls with another timeout.
    pub(crate) fn with_timeout(&self, within: Duration) -> Self {
        Self {
            within,
            ..self.clone()
        }
    }

    /// The round trip time to a server, if it is known.
    pub(crate) fn round_trip(&self, server: &ServerEntry, kind: ServerKind) -> Option<Duration> {
        self.host.net.round_trip(&Peer::listed(server, kind))
    }

    /// The highest feature level of `peer`, which has just answered a call.
    pub(crate) fn level_of(&self, peer: &Peer) -> Result<FeatureLevel, ServerFailure> {
        let lost = || CallError::Lost {
            peer: peer.to_string(),
            why: "it ended after its last answer".to_owned(),
        };
        Ok(self.host.net.level_of(peer).ok_or_else(lost)?)
    }

    /// Makes no more connections with programs that lack `level` (LEVEL-2).
    pub(crate) fn require_level(&self, level: FeatureLevel) {
        self.host.net.require_level(level);
    }

    /// Releases the calls that wait for a connection to a site whose unit or sequencer `new` has
    /// replaced. They would otherwise learn of that layout only at their timeouts.
    pub(crate) fn stop_waiting_for_replaced(&self, old: &Layout, new: &Layout) {
        let units = old
            .units
            .iter()
            .filter(|it| new.unit(it.identity).is_none());
        let sequencer = Some(&old.sequencer).filter(|it| it.name != new.sequencer.name);

        for replaced in units.chain(sequencer) {
            let site = replaced.name.site();
            let standbys = new.standbys.iter().filter(|it| it.name.site() == site);
            let peers = standbys.map(|it| Peer::listed(it, ServerKind::Sequencer));
            for peer in peers.chain([Peer::listed(replaced, ServerKind::LogUnit)]) {
                self.host.net.stop_waiting_for(&peer);
            }
        }
    }

    /// True if the round trip to `sequencer` is long enough to be worth more requests.
    pub(crate) fn is_far(&self, sequencer: &ServerEntry) -> bool {
        self.round_trip(sequencer, ServerKind::Sequencer) >= Some(FAR)
    }

    /// Asks a log unit.
    pub(crate) async fn unit(
        &self,
        server: &ServerEntry,
        term: Term,
        request: UnitRequest,
    ) -> Result<UnitReply, ServerFailure> {
        let answer = self.unit_with_payload(server, term, request, Payload::new());
        Ok(answer.await?.0)
    }

    /// Asks a log unit. The request and the reply may carry records.
    pub(crate) async fn unit_with_payload(
        &self,
        server: &ServerEntry,
        term: Term,
        request: UnitRequest,
        payload: Payload,
    ) -> Result<(UnitReply, Payload), ServerFailure> {
        let peer = Peer::listed(server, ServerKind::LogUnit);
        let to = Some(RequestTarget::listed(server));
        let request = Request::Unit(request);
        match self.ask(&peer, to, term, request, payload).await? {
            (Reply::Unit(reply), payload) => Ok((reply, payload)),
            _ => Err(unexpected(&peer)),
        }
    }

    /// Reads `spans` from a log unit: at most `bytes_max` of payload, and no more than its link
    /// carries in time. A single record comes whole.
    pub(crate) async fn read(
        &self,
        server: &ServerEntry,
        term: Term,
        spans: Vec<Span>,
        bytes_max: u32,
        waits: bool,
    ) -> Result<(UnitReply, Payload), ServerFailure> {
        if let [only] = spans.as_slice()
            && only.len() == 1
        {
            let request = UnitRequest::Read {
                spans,
                bytes_max,
                waits,
            };
            return self
                .unit_with_payload(server, term, request, Payload::new())
                .await;
        }

        let bytes_max = bytes_max.min(self.read_sizes.size(server.identity));
        let request = UnitRequest::Read {
            spans,
            bytes_max,
            waits,
        };
        let began = self.host.clock.now();
        let result = self
            .unit_with_payload(server, term, request, Payload::new())
            .await;

        let (got, took) = match &result {
            Ok((_, payload)) => (payload.len(), self.host.clock.now().since(began)),
            Err(ServerFailure::Call(CallError::Deadline { .. } | CallError::Lost { .. })) => {
                (0, Duration::MAX)
            }
            Err(_) => return result,
        };
        let peer = Peer::listed(server, ServerKind::LogUnit);
        let timeout = probe_timeout(&*self.host.net, &peer, self.within);
        self.read_sizes
            .record(server.identity, bytes_max, got, took, timeout);
        result
    }

    /// Asks a sequencer.
    pub(crate) async fn sequencer(
        &self,
        server: &ServerEntry,
        term: Term,
        request: SequencerRequest,
    ) -> Result<SequencerReply, ServerFailure> {
        let peer = Peer::listed(server, ServerKind::Sequencer);
        let to = Some(RequestTarget::listed(server));
        let request = Request::Sequencer(request);
        match self.ask(&peer, to, term, request, Payload::new()).await?.0 {
            Reply::Sequencer(reply) => Ok(reply),
            _ => Err(unexpected(&peer)),
        }
    }

    /// Asks a layout server that a layout names.
    pub(crate) async fn layout(
        &self,
        server: &ServerEntry,
        term: Term,
        request: LayoutRequest,
    ) -> Result<LayoutReply, ServerFailure> {
        let peer = Peer::listed(server, ServerKind::Layout);
        let to = Some(RequestTarget::listed(server));
        self.layout_peer(&peer, to, term, request).await
    }

    /// Asks the archiver beside a layout server. The answer may carry records.
    pub(crate) async fn archive(
        &self,
        server: &ServerEntry,
        term: Term,
        (archive, query): (Identity, ArchiveQuery),
    ) -> Result<(ArchiveAnswer, Payload), ServerFailure> {
        let peer = Peer::listed(server, ServerKind::Layout);
        let to = Some(RequestTarget::listed(server));
        let request = Request::Layout(LayoutRequest::ReadArchive { archive, query });
        match self.ask(&peer, to, term, request, Payload::new()).await? {
            (Reply::Layout(LayoutReply::Archived(answer)), payload) => Ok((answer, payload)),
            _ => Err(unexpected(&peer)),
        }
    }

    /// Asks the layout server at `address`, whatever its identity.
    pub(crate) async fn layout_at(
        &self,
        address: &Address,
        term: Term,
        request: LayoutRequest,
    ) -> Result<LayoutReply, ServerFailure> {
        let peer = Peer::at(address.clone(), Some(ServerKind::Layout));
        self.layout_peer(&peer, None, term, request).await
    }

    async fn layout_peer(
        &self,
        peer: &Peer,
        to: Option<RequestTarget>,
        term: Term,
        request: LayoutRequest,
    ) -> Result<LayoutReply, ServerFailure> {
        let request = Request::Layout(request);
        match self.ask(peer, to, term, request, Payload::new()).await?.0 {
            Reply::Layout(reply) => Ok(reply),
            _ => Err(unexpected(peer)),
        }
    }

    /// Asks the machine at `address`, which must have `name` if that is given.
    pub(crate) async fn machine(
        &self,
        name: Option<&ServerName>,
        address: &Address,
        request: MachineRequest,
    ) -> Result<MachineReply, ServerFailure> {
        let peer = Peer {
            name: name.cloned(),
            ..Peer::at(address.clone(), None)
        };
        let request = Request::Machine(request);
        match self
            .ask(&peer, None, Term::GENESIS, request, Payload::new())
            .await?
            .0
        {
            Reply::Machine(reply) => Ok(reply),
            _ => Err(unexpected(&peer)),
        }
    }

    /// Reads the metrics of `server`.
    pub(crate) async fn metrics(
        &self,
        server: &ServerEntry,
        kind: ServerKind,
    ) -> Result<BTreeMap<String, u64>, ServerFailure> {
        let peer = Peer::listed(server, kind);
        let asked = self.ask(&peer, None, Term::GENESIS, Request::Metrics, Payload::new());
        match asked.await?.0 {
            Reply::Metrics(metrics) => Ok(metrics),
            _ => Err(unexpected(&peer)),
        }
    }

    /// Reads the identity and state of the server at the address of `server`.
    pub(crate) async fn describe(
        &self,
        server: &ServerEntry,
        kind: ServerKind,
    ) -> Result<ServerDescription, ServerFailure> {
        self.describe_peer(&Peer::listed(server, kind)).await
    }

    /// [`Calls::describe`], unless the server does not answer, or with another identity.
    pub(crate) async fn describe_listed(
        &self,
        server: &ServerEntry,
        kind: ServerKind,
    ) -> Option<ServerDescription> {
        let description = self.describe(server, kind).await.ok()?;
        (description.identity == server.identity).then_some(description)
    }

    /// Reads the identity and state of the server at `address`.
    pub(crate) async fn describe_at(
        &self,
        address: &Address,
        kind: Option<ServerKind>,
    ) -> Result<ServerDescription, ServerFailure> {
        self.describe_peer(&Peer::at(address.clone(), kind)).await
    }

    /// Reads the identity and state of the server `name`, which no layout may list yet.
    pub(crate) async fn describe_named(
        &self,
        name: ServerName,
        address: &Address,
        kind: ServerKind,
    ) -> Result<ServerDescription, ServerFailure> {
        let peer = Peer {
            name: Some(name),
            ..Peer::at(address.clone(), Some(kind))
        };
        self.describe_peer(&peer).await
    }

    async fn describe_peer(&self, peer: &Peer) -> Result<ServerDescription, ServerFailure> {
        let asked = self.ask(peer, None, Term::GENESIS, Request::Describe, Payload::new());
        match asked.await?.0 {
            Reply::Described(description) => Ok(*description),
            _ => Err(unexpected(peer)),
        }
    }

    /// The call begins here, so that the future holds nothing but the wait for its answer.
    fn ask<'a>(
        &'a self,
        peer: &'a Peer,
        to: Option<RequestTarget>,
        term: Term,
        request: Request,
        payload: Payload,
    ) -> impl Future<Output = Result<(Reply, Payload), ServerFailure>> + Send + 'a {
        let what = request.verb();
        let within = match &request {
            Request::Layout(request) if request.writes() => self.within * WRITE_TIMEOUT_TIMES,
            Request::Machine(MachineRequest::OpenUnit { .. })
            | Request::Layout(LayoutRequest::ReadArchive { .. }) => {
                self.within * WRITE_TIMEOUT_TIMES
            }
            _ => self.within,
        };
        let request = match self.trace {
            Some(trace) => request.traced(trace),
            None => request,
        };

        let head = RequestHead {
            id: 0,
            cluster: self.cluster,
            to,
            term,
            request,
        };
        let request = milonga_host::net::NetworkRequest { head, payload };

        let mut called = self.host.net.call(peer, request, within);
        if let Some(trace) = self.trace {
            let span =
                tracing::info_span!(target: "milonga::trace", "call", %trace, server = %peer, what);
            called = Box::pin(called.instrument(span));
        }
        async move {
            let response = called.await?;
            match response.reply {
                Ok(reply) => Ok((reply, response.payload)),
                Err(refusal) => Err(ServerFailure::Refused(peer.to_string(), refusal)),
            }
        }
    }
}

/// The error for a reply to another kind of request. Its effect is unknown.
pub(crate) fn unexpected(server: &impl ToString) -> ServerFailure {
    let why = "the reply answers another request; both sides must run the same version".to_owned();
    ServerFailure::Call(CallError::Protocol {
        peer: server.to_string(),
        why,
    })
}
