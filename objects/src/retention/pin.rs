//! Pins of readers that load no object: they only append the updates that pin and unpin.

use std::time::Duration;

use milonga_client::Log;
use milonga_host::Moment;
use milonga_wire::{Position, SpaceClass, StreamId};

use super::{Pin, RetentionState, RetentionUpdate};
use crate::{Object, codec};

/// Lifetime of a pin without renewal.
const LEASE: Duration = Duration::from_secs(60);

/// Keeps an object's updates and snapshots from a position on, if the pin could be written.
pub(crate) struct ReadPin {
    log: Log,
    stream: StreamId,
    from: Position,
    name: Option<Position>,
    since: Moment,
}

impl ReadPin {
    pub(crate) async fn new(log: &Log, stream: StreamId, from: Position) -> Self {
        let since = log.host().clock.now();
        let lease_ms = LEASE.as_millis() as u64;
        let pin = Pin {
            stream: Some(stream),
            from,
            lease_ms,
        };
        let name = append(log, &RetentionUpdate::Pin(pin)).await;
        Self {
            log: log.clone(),
            stream,
            from,
            name,
            since,
        }
    }

    /// Renews the pin if it is due. Call it regularly.
    pub(crate) async fn renew_if_due(&mut self) {
        if self.log.host().clock.now().since(self.since) > LEASE / 3 {
            let new = Self::new(&self.log, self.stream, self.from).await;
            std::mem::replace(self, new).release().await;
        }
    }

    pub(crate) async fn release(self) {
        if let Some(name) = self.name {
            append(&self.log, &RetentionUpdate::Unpin(name)).await;
        }
    }
}

/// A failure is tolerable: without a pin, the reader may find its records trimmed, and starts
/// again.
async fn append(log: &Log, update: &RetentionUpdate) -> Option<Position> {
    let record = codec::update(update).ok()?;
    let stream = StreamId::of_name(RetentionState::KIND);
    let log = log.with_space(log.space().max(SpaceClass::Essential));
    let appended = log.append_to(record, &[stream]).await;
    appended
        .inspect_err(|error| tracing::debug!(%error, "reading a snapshot without a pin"))
        .ok()
}
