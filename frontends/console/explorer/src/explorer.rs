//! The queries, with their limits of time and concurrency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_frontend_server::login::Rights;
use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::retention::StreamSummary;
use milonga_schemas::SchemaDecoder;
use tokio::sync::Semaphore;

use crate::api::error::{Answer, ExploreError};
use crate::api::kafka::{
    GroupPage, GroupQuery, GroupRow, GroupsQuery, RecordsPage, RecordsQuery, TopicPage, TopicQuery,
    TopicRow, TopicsQuery,
};
use crate::api::keys::{
    KeyPage, KeyQuery, KeyRow, KeysQuery, LeaseQuery, LeaseRow, LeasesQuery, LockRow, LocksQuery,
};
use crate::api::page::{Blob, Page};
use crate::api::streams::{SourceRow, SourcesQuery, StreamsQuery};
use crate::api::timeline::{Event, PositionQuery, TimelinePage, TimelineQuery};
use crate::api::users::{UsersPage, UsersQuery};
use crate::inquiry::{ExplorerState, Inquiry};
use crate::names::{ETCD, KAFKA, MAP};
use crate::schemas::{RecordHolder, decode_records};
use crate::users::list_users;
use crate::viewer::Viewer;

/// Queries that run at the same time, in all and for one viewer. Others wait.
const QUERIES_MAX: usize = 8;
const VIEWER_QUERIES_MAX: usize = 3;
/// Time after which a query fails as busy.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The part of it for one read of the log, and for the outcomes of a page of the timeline.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

type PendingAnswer<'a, T> = BoxFuture<'a, Result<T, ExploreError>>;

/// Answers queries about the data in a log. Clones share their copies of objects.
///
/// Each query takes the rights of its viewer, from a front end for any data. It sees all that was
/// acknowledged before it began, fails with an [`ExploreError`], and may be dropped at any time.
#[derive(Clone)]
pub struct Explorer {
    pub(crate) state: Arc<ExplorerState>,
    queries: Arc<Semaphore>,
    /// By the names of the viewers that have queries.
    shares: Arc<Mutex<BTreeMap<String, Arc<Semaphore>>>>,
    schemas: Option<SchemaDecoder>,
}

/// Runs a query in the Kafka namespace that it names.
macro_rules! run_kafka {
    ($explorer:ident, $rights:ident, $query:ident, $method:ident) => {
        $explorer.run($rights, $query.at, |inquiry| async move {
            inquiry
                .namespace($query.namespace.as_deref())?
                .$method(&$query)
                .await
        })
    };
}

impl Explorer {
    /// Sends nothing before the first query.
    pub fn new(log: &Log) -> Self {
        let log = log.with_options(
            log.options()
                .clone()
                .with_deadline(log.options().deadline.min(STEP_TIMEOUT))
                // The timeline waits for appends in flight, as a replay does.
                .with_resolve_holes(true),
        );
        Self {
            state: Arc::new(ExplorerState::new(&log)),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            shares: Arc::default(),
            schemas: None,
        }
    }

    /// Decodes the records that name a schema. Without a decoder, each says that it needs one.
    pub fn with_schemas(self, schemas: Option<SchemaDecoder>) -> Self {
        Self { schemas, ..self }
    }

    /// Lists the namespaces of Kafka.
    pub fn namespaces(
        &self,
        rights: &Rights,
        query: SourcesQuery,
    ) -> PendingAnswer<'_, Page<SourceRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry.sources(&query, &[KAFKA])
        })
    }

    /// Lists the keyspaces of etcd, and the maps.
    pub fn keyspaces(
        &self,
        rights: &Rights,
        query: SourcesQuery,
    ) -> PendingAnswer<'_, Page<SourceRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry.sources(&query, &[ETCD, MAP])
        })
    }

    /// Lists the topics that the viewer may describe.
    pub fn topics(&self, rights: &Rights, query: TopicsQuery) -> PendingAnswer<'_, Page<TopicRow>> {
        run_kafka!(self, rights, query, topics)
    }

    /// Shows a topic that the viewer may describe.
    pub fn topic(&self, rights: &Rights, query: TopicQuery) -> PendingAnswer<'_, TopicPage> {
        run_kafka!(self, rights, query, topic)
    }

    /// Lists or searches the records of a topic that the viewer may read.
    pub fn records(&self, rights: &Rights, query: RecordsQuery) -> PendingAnswer<'_, RecordsPage> {
        self.decode(run_kafka!(self, rights, query, records))
    }

    /// Lists the groups that the viewer may describe.
    pub fn groups(&self, rights: &Rights, query: GroupsQuery) -> PendingAnswer<'_, Page<GroupRow>> {
        run_kafka!(self, rights, query, groups)
    }

    /// Shows a group, as far as the viewer may describe it and its topics.
    pub fn group(&self, rights: &Rights, query: GroupQuery) -> PendingAnswer<'_, GroupPage> {
        run_kafka!(self, rights, query, group)
    }

    /// Lists the keys that the viewer may read.
    pub fn keys(&self, rights: &Rights, query: KeysQuery) -> PendingAnswer<'_, Page<KeyRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry
                .keyspace(query.keyspace.as_deref())?
                .keys(&query)
                .await
        })
    }

    /// Lists the folders just below a prefix that have keys which the viewer may read.
    pub fn folders(&self, rights: &Rights, query: KeysQuery) -> PendingAnswer<'_, Page<Blob>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry
                .keyspace(query.keyspace.as_deref())?
                .folders(&query)
                .await
        })
    }

    /// Shows the history of a key that the viewer may read.
    pub fn key(&self, rights: &Rights, query: KeyQuery) -> PendingAnswer<'_, KeyPage> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry
                .keyspace(query.keyspace.as_deref())?
                .key(&query)
                .await
        })
    }

    /// Lists the leases of which the viewer may read all keys.
    pub fn leases(&self, rights: &Rights, query: LeasesQuery) -> PendingAnswer<'_, Page<LeaseRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry
                .keyspace(query.keyspace.as_deref())?
                .leases(&query)
                .await
        })
    }

    /// Lists the keys of such a lease. Any other lease is not found.
    pub fn lease(&self, rights: &Rights, query: LeaseQuery) -> PendingAnswer<'_, Page<KeyRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry
                .keyspace(query.keyspace.as_deref())?
                .lease(&query)
                .await
        })
    }

    /// Lists the locks that the viewer may read: for etcd, all keys of their queues.
    pub fn locks(&self, rights: &Rights, query: LocksQuery) -> PendingAnswer<'_, Page<LockRow>> {
        self.run(rights, query.at, |inquiry| async move {
            inquiry.locks(&query).await
        })
    }

    /// Lists the streams and objects that the viewer may see as a whole.
    pub fn streams(
        &self,
        rights: &Rights,
        query: StreamsQuery,
    ) -> PendingAnswer<'_, Page<StreamSummary>> {
        self.run(rights, None, |inquiry| async move {
            inquiry.streams(&query).await
        })
    }

    /// Lists the users by which `rights` were decided, as far as the viewer may see them.
    pub fn users(&self, rights: &Rights, query: UsersQuery) -> PendingAnswer<'_, UsersPage> {
        Box::pin(std::future::ready(list_users(rights, &query)))
    }

    /// Lists positions with the changes that the viewer may see.
    pub fn timeline(
        &self,
        rights: &Rights,
        query: TimelineQuery,
    ) -> PendingAnswer<'_, TimelinePage> {
        self.decode(self.run(rights, None, |inquiry| async move {
            inquiry.timeline(&query, STEP_TIMEOUT).await
        }))
    }

    /// Shows a position of which the viewer may see something.
    pub fn position(&self, rights: &Rights, query: PositionQuery) -> PendingAnswer<'_, Event> {
        self.decode(self.run(rights, None, |inquiry| async move {
            inquiry.position(&query, STEP_TIMEOUT).await
        }))
    }

    /// Like [`Explorer::position`] for a command, which sees all that the servers send to `log`.
    /// Outcomes that take longer than the deadline of `log` are unknown.
    pub fn explain(log: &Log, position: u64) -> PendingAnswer<'_, Event> {
        Box::pin(async move {
            let state = Arc::new(ExplorerState::new(log));
            let query = PositionQuery {
                position,
                ..PositionQuery::default()
            };
            let inquiry = Inquiry::begin(&state, Viewer::UNLIMITED, None).await?;
            inquiry.position(&query, log.options().deadline).await
        })
    }

    fn decode<'a, T: RecordHolder + Send + 'a>(
        &'a self,
        answer: PendingAnswer<'a, T>,
    ) -> PendingAnswer<'a, T> {
        Box::pin(async move {
            let mut page = answer.await?;
            let clock = &self.state.copies.log().host().clock;
            decode_records(page.records(), self.schemas.as_ref(), clock).await;
            Ok(page)
        })
    }

    fn share_of(&self, rights: &Rights) -> Arc<Semaphore> {
        let name = rights.client().principal.name().unwrap_or_default();
        let mut shares = self.shares.lock();
        shares.retain(|_, it| Arc::strong_count(it) > 1);
        let share = shares.entry(name.to_owned());
        share
            .or_insert_with(|| Semaphore::new(VIEWER_QUERIES_MAX).into())
            .clone()
    }

    fn run<T: Send, F>(
        &self,
        rights: &Rights,
        at: Option<u64>,
        answer: impl FnOnce(Inquiry) -> F + Send + 'static,
    ) -> PendingAnswer<'_, T>
    where
        F: Future<Output = Answer<T>> + Send,
    {
        let viewer = Viewer::of(rights);
        let share = self.share_of(rights);
        Box::pin(async move {
            let viewer = viewer.ok_or(ExploreError::Forbidden)?;
            let query = Box::pin(async {
                let _share = share.acquire().await;
                let _permit = self.queries.acquire().await;
                answer(Inquiry::begin(&self.state, viewer, at).await?).await
            });
            let clock = &self.state.copies.log().host().clock;
            clock
                .within(QUERY_TIMEOUT, query)
                .await
                .unwrap_or(Err(ExploreError::Busy))
        })
    }
}
