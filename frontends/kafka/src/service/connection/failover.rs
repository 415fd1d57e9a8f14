//! Makes producers look for new leaders once another machine has fallen silent.
//!
//! A machine without power closes no connections, so its clients would wait for their timeouts of
//! up to a minute. The remaining front ends tell them earlier, in a way that their library heeds.
//!
//! - KAFKA-90 A front end withholds an answer for that only from idempotent producers of franz-go,
//!   which repeat each batch unchanged. Others could store its records twice.
//!
//! sarama 1.45 forms new batches for a retry, and Java's producer awaits its requests whatever the
//! metadata says, so these are left alone.

use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::watch;
use milonga_store::topics::catalog::BrokerListener;
use milonga_store::topics::partitions::leader_epoch::LEADER_EPOCH;
use milonga_store::topics::records::batch::BatchHeader;

use crate::protocol::messages::cluster::ClientLibrary;
use crate::protocol::messages::records::{LeaderEndpoint, LeaderHint, ProduceRequest};
use crate::service::requests::produce::WriteAnswer;
use crate::service::services::Services;

/// Time from the start of a term's search for silent machines for which an answer waits for it.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// The way in which a producer learns of a silent machine.
#[derive(Clone, Copy, Eq, PartialEq)]
enum NoticeKind {
    /// A response gives the silent front end the address of this one (KIP-951). librdkafka 2.16.0
    /// then drops its connection there, and fetches metadata.
    Hint,
    /// The connection ends, after which franz-go 1.22.3 fetches metadata. It reads hints only with
    /// an error and a higher leader epoch.
    Close,
}

/// Tells the producer of one connection of silent machines.
pub(super) struct FailoverNotice {
    silent: watch::Receiver<Option<Moment>>,
    has_written: bool,
    kind: Option<NoticeKind>,
}

impl FailoverNotice {
    pub(super) fn new(services: &Services) -> Self {
        Self {
            silent: services.membership.watch_silent(),
            has_written: false,
            kind: None,
        }
    }

    pub(super) fn note_write(&mut self, library: Option<ClientLibrary>, request: &ProduceRequest) {
        if !std::mem::replace(&mut self.has_written, true) {
            self.kind = match library {
                Some(ClientLibrary::Librdkafka)
                    if request.knows_leader_hints.holds() && request.acks != 0 =>
                {
                    Some(NoticeKind::Hint)
                }
                Some(ClientLibrary::FranzGo) => {
                    drop(self.silent.borrow_and_update());
                    Some(NoticeKind::Close)
                }
                Some(ClientLibrary::Librdkafka) | None => None,
            };
        }

        let mut batches = request.topics.iter().flat_map(|it| &it.partitions);
        self.kind.take_if(|kind| {
            *kind == NoticeKind::Close
                && !batches
                    .all(|it| BatchHeader::parse(&it.records.0).is_some_and(|it| it.producer >= 0))
        });
    }

    /// Ends when the connection should be closed.
    pub(super) async fn until_due(&mut self) {
        if self.kind != Some(NoticeKind::Close) || self.silent.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Adds the new addresses of stopped front ends to the first answer after a silence.
    pub(super) fn add_hint(
        &mut self,
        services: &Services,
        used: &BrokerListener,
        answer: &mut WriteAnswer,
    ) {
        let (Some(NoticeKind::Hint), Ok(Some((_, response)))) = (self.kind, answer) else {
            return;
        };
        let membership = &services.membership;
        if !self.silent.has_changed().unwrap_or(false) || membership.is_offline() {
            return;
        }
        drop(self.silent.borrow_and_update());

        // Its own id comes last: librdkafka 2.8 gives an address the last id that it reads with it.
        let (leader_id, address) = (membership.broker_id(), &used.address);
        let stopped = membership.stopped_brokers().into_iter();
        response.node_endpoints = stopped
            .chain([leader_id])
            .map(|node_id| LeaderEndpoint {
                node_id,
                host: address.host.clone(),
                port: address.port.into(),
                rack: membership.rack().map(str::to_owned),
            })
            .collect();

        // Addresses count only beside a leader.
        for partition in response.topics.iter_mut().flat_map(|it| &mut it.partitions) {
            partition.current_leader = LeaderHint {
                leader_id,
                leader_epoch: LEADER_EPOCH,
            };
        }
    }

    /// Holds the last outstanding answer back after a new term, until it is clear whether a machine
    /// is silent or a `next_request` comes. True if the connection should be closed in its place.
    ///
    /// An application that awaits all its records sends nothing more, so no later answer could
    /// carry a hint. And franz-go notices no end of an idle connection.
    pub(super) async fn replaces_last_answer(
        &mut self,
        services: &Services,
        next_request: impl Future,
    ) -> bool {
        if self.kind.is_none() {
            return false;
        }
        let Some((began, done)) = services.membership.search_in_new_term().await else {
            return false;
        };

        let clock = services.namespace.clock();
        let left = began.plus(HOLD_MAX).since(clock.now());
        tokio::select! {
            biased;
            () = self.until_due() => true,
            () = services.membership.shutdown().cancelled() => false,
            _ = next_request => false,
            _ = clock.within(left, done.cancelled()) => false,
        }
    }
}
