//! Makes producers look for new leaders once the machine of another front end has fallen silent.
//!
//! A machine without power closes no connections, so its clients would wait for their timeouts of
//! up to a minute. Kafka's protocol cannot push metadata. But clients fetch it when they lose any
//! connection, so the remaining front ends close theirs.
//!
//! - KAFKA-90 That cuts off only writes of idempotent producers, whose retries are stored once.

use std::time::Duration;

use milonga_host::sync::watch;
use milonga_store::topics::batch::BatchHeader;
use milonga_wire::Position;

use crate::protocol::messages::records::ProduceRequest;
use crate::service::services::Services;

/// Time from the start of a term's search for silent machines for which an answer waits for it.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// A kind of producer, in ascending order of the harm that a closed connection does.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum ProducerKind {
    /// It repeats all unanswered writes, and each is stored once.
    Idempotent,
    /// A repeated write would be stored twice.
    Acknowledged,
    /// With `acks=0`, a write that is on its way would be lost.
    Unacknowledged,
}

/// Decides when one connection is closed for a silent machine.
pub(super) struct FailoverNotice {
    silent: watch::Receiver<Option<Position>>,
    /// The highest kind among the writes so far.
    producer: Option<ProducerKind>,
}

impl FailoverNotice {
    pub(super) fn new(services: &Services) -> Self {
        Self {
            silent: services.membership.watch_silent(),
            producer: None,
        }
    }

    pub(super) fn note_write(&mut self, request: &ProduceRequest) {
        let mut batches = request.topics.iter().flat_map(|it| &it.partitions);
        let kind = if request.acks == 0 {
            ProducerKind::Unacknowledged
        } else if batches
            .all(|it| BatchHeader::parse(&it.records).is_some_and(|it| it.producer >= 0))
        {
            ProducerKind::Idempotent
        } else {
            ProducerKind::Acknowledged
        };

        if self.producer.is_none() {
            drop(self.silent.borrow_and_update());
        }
        self.producer = self.producer.max(Some(kind));
    }

    /// Ends when the connection should be closed. It `is_idle` if all writes have been answered.
    pub(super) async fn until_due(&mut self, is_idle: bool) {
        let may_close = match self.producer {
            Some(ProducerKind::Idempotent) => true,
            Some(ProducerKind::Acknowledged) => is_idle,
            Some(ProducerKind::Unacknowledged) | None => false,
        };
        if !may_close || self.silent.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// True if the connection should be closed in place of its last outstanding answer.
    ///
    /// Some clients, such as franz-go 1.22.3, notice no end of an idle connection, and an
    /// application that awaits all its records sends nothing more. So after a new term this waits
    /// until it is clear whether a machine is silent, unless a `next_request` comes.
    pub(super) async fn replaces_last_answer(
        &mut self,
        services: &Services,
        next_request: impl Future,
    ) -> bool {
        if self.producer != Some(ProducerKind::Idempotent) {
            return false;
        }
        let Some((began, done)) = services.membership.search_in_new_term().await else {
            return false;
        };

        let clock = services.namespace.clock();
        let left = began.plus(HOLD_MAX).since(clock.now());
        tokio::select! {
            biased;
            () = self.until_due(false) => true,
            _ = next_request => false,
            _ = clock.within(left, done.cancelled()) => false,
        }
    }
}
