//! Resolves holes and partial writes on all chains.

use milonga_host::join_all;
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{ConfirmedEnd, HealthReport, Layout, Span};

use crate::chain::key::by_chain;
use crate::cluster::retry::Interruption;
use crate::log::Log;

/// Resolves `spans`, all below `end`, in the term of `layout`. Clients without the permission
/// report them instead.
pub(crate) async fn resolve_holes(
    log: &Log,
    layout: &Layout,
    spans: &[Span],
    end: ConfirmedEnd,
) -> Result<(), Interruption> {
    debug_assert!(
        spans.iter().all(|span| span.end <= end.end) && end.term == layout.term,
        "C5"
    );
    if !log.caller().is_trusted() {
        log.report(HealthReport::Holes {
            spans: spans.iter().copied().take(SPANS_MAX).collect(),
            end: end.end,
        })
        .await;
        return Ok(());
    }

    let groups = by_chain(layout, spans);
    let resolved = groups.values().map(|(chain, spans)| async move {
        let chain = log.chain(layout, chain);
        chain.resolve(spans, end).await
    });
    join_all(resolved).await.into_iter().collect()
}
