//! A limit for the handshakes at a port, whose peers have not proved who they are.
//!
//! At the limit the oldest one is aborted. If new ones were refused instead, anyone could close the
//! port by beginning handshakes and never finishing them.

use std::collections::BTreeMap;
use std::io;

use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::BoxFuture;

/// Handshakes in progress, numbered in the order in which they began.
#[derive(Debug)]
pub struct PendingHandshakes<T> {
    running: FuturesUnordered<BoxFuture<'static, (u64, io::Result<T>)>>,
    handles: BTreeMap<u64, AbortHandle>,
    begun: u64,
    count_max: usize,
}

impl<T: 'static> PendingHandshakes<T> {
    /// Allows `count_max` handshakes at once.
    pub fn new(count_max: usize) -> Self {
        Self {
            running: FuturesUnordered::new(),
            handles: BTreeMap::new(),
            begun: 0,
            count_max,
        }
    }

    /// Number of handshakes in progress.
    pub fn count(&self) -> usize {
        self.handles.len()
    }

    /// Adds a handshake, which runs while [`Self::next`] is awaited. May abort the oldest one.
    pub fn begin(&mut self, handshake: BoxFuture<'static, io::Result<T>>) {
        let (handshake, handle) = abortable(handshake);
        let number = self.begun;
        let aborted = |_| Err(io::Error::other("too many handshakes are in progress"));
        let handshake = handshake.map(move |result| (number, result.unwrap_or_else(aborted)));
        self.running.push(Box::pin(handshake));
        self.handles.insert(number, handle);
        self.begun += 1;

        if self.handles.len() > self.count_max
            && let Some((_, oldest)) = self.handles.pop_first()
        {
            oldest.abort();
        }
    }

    /// Waits until a handshake ends or is aborted. None if there is none.
    pub async fn next(&mut self) -> Option<io::Result<T>> {
        let (number, result) = self.running.next().await?;
        self.handles.remove(&number);
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    const HANDSHAKES_MAX: usize = 8;

    /// Regression: finished ones counted, so health checks and port scans aborted slow clients.
    #[tokio::test]
    async fn a_handshake_is_aborted_only_for_others_that_are_in_progress() {
        let mut handshakes = PendingHandshakes::new(HANDSHAKES_MAX);
        handshakes.begin(Box::pin(pending()));
        for _ in 0..2 * HANDSHAKES_MAX {
            handshakes.begin(Box::pin(ready(Ok(()))));
            handshakes.next().await.unwrap().unwrap();
        }
        assert_eq!(handshakes.running.len(), 1);

        (0..HANDSHAKES_MAX).for_each(|_| handshakes.begin(Box::pin(pending())));

        handshakes.next().await.unwrap().unwrap_err();
    }
}
