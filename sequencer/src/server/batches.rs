//! Tokens for batches whose records the sequencer is told about: it vouches for them (4b), sends
//! their positions to the units (PAR-14), or both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::{Peer, join_all, net};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    ContentDigest, Layout, Position, Refusal, Reply, Request, RequestTarget, ServerEntry,
    ServerKind, ServerName, Span, Stamp, StreamId, Term, Token, UnitReply, UnitRequest,
};

use super::SequencerState;

/// Shortest interval between two rounds of audits.
const AUDIT_PAUSE: Duration = Duration::from_millis(5);

/// A batch that needs positions.
pub(super) struct DescribedBatch<'a> {
    pub(super) by: &'a ServerName,
    pub(super) stamp: Stamp,
    pub(super) streams: &'a [StreamId],
    pub(super) lengths: &'a [u32],
    /// `None` if its writer is trusted.
    pub(super) digests: Option<&'a [ContentDigest]>,
}

impl DescribedBatch<'_> {
    fn bytes(&self) -> u64 {
        self.lengths.iter().map(|length| u64::from(*length)).sum()
    }
}

impl SequencerState {
    /// Issues positions, with vouchers if the batch has digests.
    pub(super) fn token_for(
        &self,
        term: Term,
        batch: &DescribedBatch<'_>,
    ) -> Result<Token, Refusal> {
        let DescribedBatch {
            by,
            stamp,
            streams,
            lengths,
            digests,
        } = *batch;
        let issue = || self.token(term, lengths.len() as u32, streams, batch.bytes(), by);
        let Some(digests) = digests else {
            return issue();
        };

        if digests.len() != lengths.len() {
            return Err(Refusal::malformed("each record needs one digest"));
        }
        if !stamp.session.belongs_to(by) {
            return Err(Refusal::malformed(
                "the stamp has the session of another client",
            ));
        }

        let decided = self.counter.lock().layout_in(term)?;
        let mut unused = self.unused.lock();
        let token = unused.check(by, term).and_then(|()| issue());
        if let Ok(token) = &token {
            unused.charge(by, term, token.span());
        }
        if unused.needs_audit(by) {
            self.audit_due.notify_one();
        }
        drop(unused);

        let token = token?;
        let vouchers = decided.layout.slices(token.span()).map(|(chain, _, span)| {
            let records = token.records_at(span);
            let slice = token.slice(span, stamp, lengths[records.clone()].to_vec());
            self.voucher_key
                .vouch(&slice, ContentDigest::of_slice(&digests[records]), chain)
        });
        Ok(Token {
            vouchers: vouchers.collect(),
            ..token
        })
    }

    /// Issues positions to a batch, and sends them to the units of the only chain (PAR-14).
    pub(super) fn place(
        self: &Arc<Self>,
        term: Term,
        batch: &DescribedBatch<'_>,
        above: Position,
    ) -> Result<Token, Refusal> {
        let name = (batch.by.clone(), batch.stamp);
        // Locked until the positions are issued: a repeated request must not get others.
        let mut placed = self.placed.lock();
        if let Some(issued) = placed.find(&name, term, above)? {
            return Ok(issued);
        }

        let decided = self.counter.lock().layout_in(term)?;
        let chain = match &decided.layout.open_segment().chains[..] {
            [chain] if chain.is_parallel() => chain,
            _ => {
                return Err(Refusal::malformed(
                    "records are posted only to a single chain of parallel writes",
                ));
            }
        };

        let mut token = self.token_for(term, batch)?;
        // Without bytes, a client only asks what was issued before.
        let only_asks = batch.bytes() == 0;
        if only_asks {
            token.vouchers.clear();
        }
        placed.add(name, token.clone());
        drop(placed);

        if !only_asks {
            let request = UnitRequest::Place {
                by: batch.by.clone(),
                slice: token.slice(token.span(), batch.stamp, batch.lengths.to_vec()),
                content: batch.digests.map(ContentDigest::of_slice),
            };
            for unit in decided.layout.units_of(chain) {
                let (state, unit, request) = (Arc::clone(self), unit.clone(), request.clone());
                // The answer is ignored: if a unit misses this, the client writes to it.
                self.tasks
                    .spawn(async move { drop(state.ask_unit(&unit, term, request).await) });
            }
        }
        Ok(token)
    }

    /// Asks the units which tokens of untrusted writers were used, until the node stops (VOUCH-6).
    pub(super) async fn run_audits(self: Arc<Self>) {
        loop {
            self.audit_due.notified().await;
            let audits = self.unused.lock().begin_audits();
            let all = audits.iter().map(|audit| async {
                let decided = self.counter.lock().layout_in(audit.term).ok()?;
                let unused = self.find_unused(&decided.layout, &audit.spans).await?;
                self.unused.lock().finish_audit(audit, unused);
                Some(())
            });
            if !join_all(all).await.is_empty() {
                self.clock.sleep(AUDIT_PAUSE).await;
            }
        }
    }

    /// The parts of `spans` that hold no record; `None` if a chain does not answer.
    async fn find_unused(&self, layout: &Layout, spans: &[Span]) -> Option<Vec<Span>> {
        let mut by_chain = BTreeMap::new();
        for (chain, _, span) in spans.iter().flat_map(|span| layout.slices(*span)) {
            by_chain
                .entry(&chain.units)
                .or_insert((chain, vec![]))
                .1
                .push(span);
        }

        let mut answers = vec![];
        for (chain, spans) in by_chain.values() {
            for page in spans.chunks(SPANS_MAX) {
                answers.push(async move {
                    for unit in layout.units_of(chain).rev() {
                        let request = UnitRequest::Unused {
                            spans: page.to_vec(),
                        };
                        if let Some(UnitReply::Unused(spans)) =
                            self.ask_unit(unit, layout.term, request).await
                        {
                            return Some(spans);
                        }
                    }
                    None
                });
            }
        }

        let pages: Option<Vec<_>> = join_all(answers).await.into_iter().collect();
        Some(pages?.concat())
    }

    async fn ask_unit(
        &self,
        unit: &ServerEntry,
        term: Term,
        request: UnitRequest,
    ) -> Option<UnitReply> {
        let peer = Peer::listed(unit, ServerKind::LogUnit);
        let to = Some(RequestTarget::listed(unit));
        let request = net::NetworkRequest::new(self.cluster, to, term, Request::Unit(request));
        let client = &self.layout_client;
        match client
            .net
            .call(&peer, request, client.within)
            .await
            .ok()?
            .reply
        {
            Ok(Reply::Unit(reply)) => Some(reply),
            Ok(_) | Err(_) => None,
        }
    }
}
