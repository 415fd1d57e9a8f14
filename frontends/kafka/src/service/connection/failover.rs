//! Makes franz-go's producers look for new leaders once another machine has fallen silent.
//!
//! A machine without power closes no connections, so its clients wait for their timeouts. With
//! Kafka, writes at the other brokers time out first, and franz-go then fetches metadata. Here
//! those writes succeed, so the remaining front ends close their connections to the same effect.
//!
//! - KAFKA-90 That hits only idempotent producers of franz-go, which repeat each batch unchanged.
//!
//! It would harm others. sarama 1.45 forms new batches for a retry. librdkafka 2.16.0 mostly waits
//! longer, for 70 seconds in place of 61: its only connection left leads to the silent machine.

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
    /// KAFKA-90.
    may_close: bool,
}

impl FailoverNotice {
    pub(super) fn new(services: &Services) -> Self {
        Self {
            silent: services.membership.watch_silent(),
            has_written: false,
            may_close: false,
        }
    }

    pub(super) fn note_write(&mut self, library: Option<ClientLibrary>, request: &ProduceRequest) {
        if !std::mem::replace(&mut self.has_written, true) {
            drop(self.silent.borrow_and_update());
            self.may_close = library == Some(ClientLibrary::FranzGo);
        }

        let mut batches = request.topics.iter().flat_map(|it| &it.partitions);
        self.may_close = self.may_close
            && batches.all(|it| BatchHeader::parse(&it.records).is_some_and(|it| it.producer >= 0));
    }

    /// Ends when the connection should be closed.
    pub(super) async fn until_due(&mut self) {
        if !self.may_close || self.silent.changed().await.is_err() {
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
        if !self.may_close {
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
