//! Makes producers look for new leaders once the machine of another front end has fallen silent.
//!
//! A machine without power closes no connections, so its clients would wait for their timeouts of
//! up to a minute. Kafka's protocol cannot push metadata. But clients fetch it when they lose any
//! connection, so the remaining front ends close theirs.
//!
//! - KAFKA-90 That hits only idempotent producers of libraries that repeat each batch unchanged.
//!   Others could store records twice or lose them: sarama 1.45 forms new batches. Java's producer
//!   would gain nothing, since it awaits its requests whatever the metadata says.

use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::watch;
use milonga_store::topics::batch::BatchHeader;

use crate::protocol::messages::cluster::ClientLibrary;
use crate::protocol::messages::records::ProduceRequest;
use crate::service::services::Services;

/// Time from the start of a term's search for silent machines for which an answer waits for it.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// Decides when one connection is closed for a silent machine.
pub(super) struct FailoverNotice {
    silent: watch::Receiver<Option<Moment>>,
    has_written: bool,
    /// The client's library, if that is known and all its writes were idempotent.
    producer: Option<ClientLibrary>,
}

impl FailoverNotice {
    pub(super) fn new(services: &Services) -> Self {
        Self {
            silent: services.membership.watch_silent(),
            has_written: false,
            producer: None,
        }
    }

    pub(super) fn note_write(&mut self, library: Option<ClientLibrary>, request: &ProduceRequest) {
        if !std::mem::replace(&mut self.has_written, true) {
            drop(self.silent.borrow_and_update());
            self.producer = library;
        }

        let mut batches = request.topics.iter().flat_map(|it| &it.partitions);
        self.producer.take_if(|_| {
            !batches.all(|it| BatchHeader::parse(&it.records).is_some_and(|it| it.producer >= 0))
        });
    }

    /// Ends when the connection should be closed.
    pub(super) async fn until_due(&mut self) {
        if self.producer.is_none() || self.silent.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// True if the connection should be closed in place of its last outstanding answer.
    ///
    /// franz-go 1.22.3 notices no end of an idle connection, and an application that awaits all its
    /// records sends nothing more. So after a new term this waits until it is clear whether a
    /// machine is silent, unless a `next_request` comes.
    pub(super) async fn replaces_last_answer(
        &mut self,
        services: &Services,
        next_request: impl Future,
    ) -> bool {
        if self.producer != Some(ClientLibrary::FranzGo) {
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
