//! The token benchmark: one round trip to the sequencer per operation, without log units.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_host::net::NetworkRequest;
use milonga_host::{Host, Peer};
use milonga_wire::{
    Layout, Reply, Request, RequestTarget, SequencerReply, SequencerRequest, ServerKind,
};

use crate::args::TokenArgs;
use crate::baseline::MachineProbe;
use crate::error::Outcome;
use crate::report::BenchReport;
use crate::rounds::{client_of, measure};

const WITHIN: Duration = Duration::from_secs(5);

/// Measures the sequencer alone. The positions that it issues become holes.
///
/// # Errors
/// [`BenchError`](crate::BenchError), if nothing could be measured.
pub async fn token(logs: &[Log], args: &TokenArgs) -> Outcome<BenchReport> {
    let decided = logs[0].layout().await?;
    let tokens: Arc<[TokenSource]> = logs
        .iter()
        .map(|log| TokenSource::new(log.host().clone(), &decided.layout))
        .collect();
    let operation = move |number| {
        let tokens = Arc::clone(&tokens);
        async move { client_of(&tokens, number).take().await }
    };
    let baseline = args.baseline.then_some(MachineProbe::ECHO);
    let report = measure(&logs[0], &args.load, baseline, operation).await?;
    Ok(BenchReport {
        bench: "token",
        chains: None, // No log unit takes part.
        replicas: None,
        writes: None,
        ..report
    })
}

struct TokenSource {
    host: Host,
    peer: Peer,
    request: NetworkRequest,
}

impl TokenSource {
    fn new(host: Host, layout: &Layout) -> Self {
        let sequencer = &layout.sequencer;
        let request = Request::Sequencer(SequencerRequest::Tokens {
            count: 1,
            streams: vec![],
            bytes: 0,
        });
        let to = Some(RequestTarget::listed(sequencer));
        Self {
            host,
            peer: Peer::listed(sequencer, ServerKind::Sequencer),
            request: NetworkRequest::new(layout.cluster, to, layout.term, request),
        }
    }

    async fn take(&self) -> bool {
        let request = self.request.clone();
        let response = self.host.net.call(&self.peer, request, WITHIN).await;
        let reply = response.map(|response| response.reply);
        matches!(reply, Ok(Ok(Reply::Sequencer(SequencerReply::Token(_)))))
    }
}
