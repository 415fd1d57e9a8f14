//! The state that all requests share.

use std::sync::Arc;

use milonga_client::Log;
use milonga_frontend_server::login::{LoginOptions, Logins, ServedData};
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_frontend_server::write_rates::WriteRates;
use milonga_objects::limits::{Account, LimitError, MeteredPool};
use milonga_objects::{Cursors, Objects};
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::transaction::{Transactor, TransactorLifetime};

use super::object_streams::ObjectStreams;
use super::shared_tail::SharedTail;
use super::stream_names::StreamNames;

pub(super) type LogApi = Arc<ApiState>;

pub(super) struct ApiState {
    pub(super) log: Log,
    pub(super) logins: Logins,
    pub(super) objects: ObjectStreams,
    pub(super) cursors: Cursors,
    pub(super) names: StreamNames,
    pub(super) tail: SharedTail,
    pub(super) memory: RequestMemory,
    pub(super) transactor: Arc<Transactor>,
    pub(super) rates: WriteRates,
    pub(super) cursor_limit: MeteredPool,
    pub(super) stream_limit: MeteredPool,
}

impl ApiState {
    pub(super) fn new(log: &Log, memory: &RequestMemory, logins: LoginOptions) -> Self {
        let objects = Objects::new(log);
        // Apart, so that a login need not replay the moves of cursors.
        let cursors = Cursors::of(&Objects::new(log));
        Self {
            log: log.clone(),
            logins: Logins::new(&objects, ServedData::Streams, logins),
            objects: ObjectStreams::new(&objects),
            cursor_limit: MeteredPool::of_cursors(&cursors),
            cursors,
            stream_limit: MeteredPool::of_streams(log),
            names: StreamNames::new(log),
            tail: SharedTail::default(),
            memory: memory.clone(),
            transactor: Arc::new(Transactor::new(
                &objects,
                DEFAULT_KEYSPACE,
                TransactorLifetime::Server,
            )),
            rates: WriteRates::new(&log.host().clock),
        }
    }

    /// Registers those of `texts` that are new names of streams, within the limit of their user.
    pub(super) async fn name_streams(
        &self,
        account: Option<&Account>,
        texts: &[String],
    ) -> Result<(), LimitError> {
        let admit = || self.stream_limit.take(account, self.names.count_new(texts));
        let mut admitted = admit().await;
        if admitted.is_err() {
            // Another process may have registered them.
            let _ = self.names.refresh().await;
            admitted = admit().await;
        }

        let _admitted = admitted?;
        self.names.register(texts).await;
        Ok(())
    }
}
