//! Names of streams, which layout servers keep: records hold only ids.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::STREAM_NAMES_PAGE_MAX;
use milonga_wire::{LayoutReply, LayoutRequest, ServerEntry, StreamId, Term};

use crate::log::Log;

/// Names only serve listings, so nothing waits longer for a layout server that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

impl Log {
    /// Makes the names of streams known to [`Log::stream_names`]. Returns when a majority of the
    /// layout servers has them, or after half a second: appends do not depend on names. False if
    /// none has confirmed them.
    pub fn name_streams<'a>(&'a self, names: &'a [String]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(decided) = self.layout().await else {
                return false;
            };
            let servers = &decided.layout.layout_servers;
            let sent: FuturesUnordered<_> = servers
                .iter()
                .map(|server| send_names(self, server, decided.layout.term, names))
                .collect();
            let confirmed = sent.filter(|is_confirmed| std::future::ready(*is_confirmed));
            confirmed.take(servers.len() / 2 + 1).count().await > 0
        })
    }

    /// The known names of streams, as given to [`Log::name_streams`]. Some may be missing while
    /// layout servers do not answer.
    pub fn stream_names(&self) -> BoxFuture<'_, BTreeMap<StreamId, String>> {
        Box::pin(async move {
            let Ok(decided) = self.layout().await else {
                return BTreeMap::new();
            };
            let pages = decided
                .layout
                .layout_servers
                .iter()
                .map(|server| read_names(self, server, decided.layout.term));
            join_all(pages)
                .await
                .into_iter()
                .flatten()
                .map(|name| (StreamId::of_name(&name), name))
                .collect()
        })
    }
}

/// Sends the known names to `servers`, which are about to become layout servers.
pub(crate) async fn copy_names(log: &Log, servers: &[ServerEntry], term: Term) {
    let names: Vec<String> = log.stream_names().await.into_values().collect();
    join_all(
        servers
            .iter()
            .map(|server| send_names(log, server, term, &names)),
    )
    .await;
}

/// Sends names to a layout server, and returns true if it has confirmed all.
async fn send_names(log: &Log, server: &ServerEntry, term: Term, names: &[String]) -> bool {
    let mut is_confirmed = true;
    for page in names.chunks(STREAM_NAMES_PAGE_MAX) {
        let names = page.to_vec();
        let call = log
            .calls
            .layout(server, term, LayoutRequest::NameStreams { names });
        let answer = log.host().clock.within(ANSWER_TIMEOUT, call).await;
        is_confirmed &= matches!(answer, Ok(Ok(_)));
    }
    is_confirmed
}

async fn read_names(log: &Log, server: &ServerEntry, term: Term) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    loop {
        let after = names.last().cloned().unwrap_or_default();
        let call = log
            .calls
            .layout(server, term, LayoutRequest::StreamNames { after });
        let answer = log.host().clock.within(ANSWER_TIMEOUT, call).await;
        let Ok(Ok(LayoutReply::StreamNames(page))) = answer else {
            return names;
        };
        let known = names.len();
        names.extend(page);
        if names.len() == known {
            return names;
        }
    }
}
