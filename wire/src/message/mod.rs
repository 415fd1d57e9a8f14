//! Requests and replies. A frame's head describes its payload, if any, and never contains it.

pub(crate) mod archive;
pub(crate) mod layout;
pub(crate) mod machine;
pub(crate) mod sequencer;
pub(crate) mod subscription;
pub(crate) mod unit;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    ClusterId, Identity, Incarnation, LayoutReply, LayoutRequest, MachineReply, MachineRequest,
    Refusal, SequencerReply, SequencerRequest, ServerDescription, ServerEntry, Term, TraceId,
    UnitReply, UnitRequest,
};

/// Server that a request is meant for.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct RequestTarget {
    /// Identity of the server.
    pub identity: Identity,
    /// Incarnation of the server. Layout servers ignore it.
    pub incarnation: Incarnation,
}

impl RequestTarget {
    /// Exactly the server that a layout lists as `server`.
    pub fn listed(server: &ServerEntry) -> Self {
        Self {
            identity: server.identity,
            incarnation: server.incarnation,
        }
    }
}

/// Head of a request frame.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct RequestHead {
    /// Chosen by the caller and repeated in the reply. Unique among the requests in flight on a
    /// stream.
    pub id: u64,
    /// Cluster that the request is meant for.
    pub cluster: ClusterId,
    /// Server that the request is meant for; see [`crate::admit`].
    pub to: Option<RequestTarget>,
    /// Term the caller believes in; for a seal, prepare, propose or bootstrap, the term it is
    /// about.
    pub term: Term,
    /// The request itself.
    pub request: Request,
}

/// Requests to any server.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Asks for a server's [`ServerDescription`]. Any server answers any certificate of the
    /// cluster.
    Describe,
    /// For a log unit.
    Unit(UnitRequest),
    /// For a sequencer.
    Sequencer(SequencerRequest),
    /// For a layout server.
    Layout(LayoutRequest),
    /// Asks for a server's metrics since its start. Any server answers any certificate of the
    /// cluster.
    Metrics,
    /// One of the above with a trace id. The transport unwraps it: a service never sees it.
    Traced(Box<TracedRequest>),
    /// For a machine.
    Machine(MachineRequest),
}

/// A request that client and server both log, under one trace id.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TracedRequest {
    /// Trace id.
    pub trace: TraceId,
    /// The request itself.
    pub request: TraceableRequest,
}

/// Requests that can be traced. A type of its own, so that wrappers cannot nest.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum TraceableRequest {
    /// For a log unit.
    Unit(UnitRequest),
    /// For a sequencer.
    Sequencer(SequencerRequest),
    /// For a layout server.
    Layout(LayoutRequest),
}

impl TracedRequest {
    /// Unwraps the request.
    pub fn into_request(self) -> Request {
        match self.request {
            TraceableRequest::Unit(request) => Request::Unit(request),
            TraceableRequest::Sequencer(request) => Request::Sequencer(request),
            TraceableRequest::Layout(request) => Request::Layout(request),
        }
    }
}

impl Request {
    /// Adds a trace id. Requests about the server itself stay untraced.
    #[must_use]
    pub fn traced(self, trace: TraceId) -> Self {
        let request = match self {
            Self::Unit(request) => TraceableRequest::Unit(request),
            Self::Sequencer(request) => TraceableRequest::Sequencer(request),
            Self::Layout(request) => TraceableRequest::Layout(request),
            other @ (Self::Describe | Self::Metrics | Self::Traced(_) | Self::Machine(_)) => {
                return other;
            }
        };
        Self::Traced(Box::new(TracedRequest { trace, request }))
    }

    /// Verb for messages and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Describe => "describe",
            Self::Unit(request) => request.verb(),
            Self::Sequencer(request) => request.verb(),
            Self::Layout(request) => request.verb(),
            Self::Machine(request) => request.verb(),
            Self::Metrics => "ask for metrics",
            Self::Traced(traced) => match &traced.request {
                TraceableRequest::Unit(request) => request.verb(),
                TraceableRequest::Sequencer(request) => request.verb(),
                TraceableRequest::Layout(request) => request.verb(),
            },
        }
    }
}

/// Head of a reply frame.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ReplyHead {
    /// Id of the request.
    pub id: u64,
    /// The reply, or the reason for the refusal.
    pub reply: Result<Reply, Refusal>,
}

/// Replies of any server.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// Reply to [`Request::Describe`].
    Described(Box<ServerDescription>),
    /// Of a log unit.
    Unit(UnitReply),
    /// Of a sequencer.
    Sequencer(SequencerReply),
    /// Of a layout server.
    Layout(LayoutReply),
    /// Reply to [`Request::Metrics`]: metrics by name, for display only. Facts that a decision
    /// depends on are fields of [`ServerDescription`].
    Metrics(BTreeMap<String, u64>),
    /// Of a machine.
    Machine(MachineReply),
}

#[cfg(test)]
pub(crate) mod tests;
