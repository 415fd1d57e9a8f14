//! Watches: the events of each watcher, once and in order.
//!
//! - ETCD-11 A live watcher has all its events up to the revision in the header of a whole response
//!   to it: clients resume from there. The exception is `created`, if the client chose the id.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::StreamExt;
use milonga_host::PoolShare;
use milonga_objects::limits::Hold;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::Keyspace;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use super::access::{Access, Admission};
use super::replica::Replica;
use super::streams::{Messages, answer_from};
use crate::protocol::error::GrpcError;
use crate::protocol::{WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::state::events::{EncodedEvent, WatchAnswer};
use crate::state::rules::{self, Requirement};
use crate::state::watchers::{NO_WATCHER, Watchers, refusal};

/// Responses of one step that may wait for their encoding.
const RESPONSES_WAITING: usize = 16;
/// Interval of progress responses to watchers that ask for them.
/// With etcd's ten minutes, a quiet watcher would resume below a compaction after a failover.
const PROGRESS: Duration = Duration::from_secs(5);

struct WatchSession {
    replica: Arc<Replica>,
    access: Access,
    /// The rights under which all watchers were last checked.
    admission: Admission,
    /// Shared only while the session waits for a change.
    watchers: Arc<Watchers>,
    out: mpsc::Sender<Result<WatchAnswer, Status>>,
    /// Counts the events in `out` (ETCD-22).
    queued: Option<PoolShare>,
    /// The revisions at which the oldest and the newest unanswered progress request arrived.
    progress_wanted: Option<(i64, i64)>,
    /// Counts the watchers for their user, by their ids. It may still have some that have ended.
    counted: BTreeMap<i64, Hold>,
}

/// Serves one stream of `Watch`. Streams share nothing but the replica.
pub(super) fn serve_watches(
    replica: Arc<Replica>,
    access: Access,
    requests: Messages<WatchRequest>,
) -> Messages<WatchAnswer> {
    answer_from(replica.host(), RESPONSES_WAITING, |out| {
        let session = WatchSession {
            replica: Arc::clone(&replica),
            access,
            admission: Admission::default(),
            watchers: Arc::default(),
            out,
            queued: None,
            progress_wanted: None,
            counted: BTreeMap::new(),
        };
        session.run(requests)
    })
}

impl WatchSession {
    async fn run(mut self, requests: Messages<WatchRequest>) -> Result<(), Status> {
        // Watches go on after the last request.
        let mut requests = requests.chain(futures_util::stream::pending());
        let subscription = self.replica.subscribe();
        let clock = self.replica.host().clock.clone();
        let mut progress = clock.now().plus(PROGRESS);
        let mut round = 0;
        let mut policy_changes = self.access.policy_changes();

        loop {
            self.replica
                .check_whole()
                .await
                .map_err(GrpcError::into_status)?;
            let revision = self.deliver_some().await?;
            self.answer_progress_requests(revision).await?;
            if clock.now() >= progress {
                round += 1;
                self.report_progress(revision, round).await?;
                progress = clock.now().plus(PROGRESS);
            }

            // It is woken at once if the stream is behind. Requests come first even then: they may
            // cancel the watcher that overloads it.
            let watchers = self.watchers.clone();
            let waiter = subscription.wait_after(revision, move |keys| {
                !watchers.concerned_by(keys).is_empty()
            });
            let mut has_new_policy = false;
            let request = tokio::select! {
                biased;
                () = self.out.closed() => return Ok(()),
                request = requests.next() => match request {
                    Some(request) => Some(request?),
                    None => return Ok(()),
                },
                () = waiter.changed() => None,
                _ = policy_changes.next() => {
                    has_new_policy = true;
                    None
                }
                _ = self.out.reserve_many(RESPONSES_WAITING), if self.queued.is_some() => {
                    self.queued = None;
                    None
                }
                () = clock.sleep_until(progress) => None,
            };

            let unchanged = waiter.unchanged_upto();
            drop(waiter);
            if unchanged > revision {
                // Skips the revisions without wanted changes, which may be compacted.
                self.watchers_mut()
                    .distribute(&[], unchanged)
                    .for_each(drop);
            }

            if has_new_policy
                && self
                    .admission
                    .refresh()
                    .await
                    .map_err(GrpcError::into_status)?
            {
                self.end_forbidden().await?;
            }
            if let Some(request) = request {
                self.serve(request).await?;
            }
        }
    }

    fn watchers_mut(&mut self) -> &mut Watchers {
        Arc::make_mut(&mut self.watchers)
    }

    async fn serve(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request {
            Some(WatchCommand::Create(request)) => {
                if !self.admit(&request).await? {
                    return Ok(());
                }

                // A series of such requests would restart a catch-up, for which all watchers wait.
                let start = Some(request.start_revision).filter(|start| *start > 0);
                if start.is_some() && start < self.watchers.lowest {
                    self.catch_up().await?;
                }

                // Events from before this request must not come.
                let read = |keyspace: &Keyspace| {
                    // During an import, all its history would count as new.
                    keyspace.check_revision(0)?;
                    Ok::<_, EtcdError>((keyspace.revision(), keyspace.readable_from()))
                };
                let (revision, compacted) = self
                    .replica
                    .read(read)
                    .await
                    .map_err(GrpcError::into_status)?
                    .map_err(GrpcError::into_status)?;
                // The catch-up and the read may have met a revocation.
                if !self.admit(&request).await? {
                    return Ok(());
                }

                let counted = match self.count_watcher(&request) {
                    Ok(counted) => counted,
                    Err(error) => {
                        return self.send(refusal(&error.cancel_reason()), revision).await;
                    }
                };

                // etcd-cpp-apiv3 chooses ids, and cancels a watch that starts above the header.
                let needs_newest = request.watch_id != 0;
                let created = self.watchers_mut().create(request, revision);
                let id = (!created.canceled).then_some(created.watch_id);
                self.counted.extend(id.zip(counted));
                let next = id
                    .and_then(|id| self.watchers.next_revision(id))
                    .filter(|_| !needs_newest);
                let reached = next.map_or(revision, |next| next - 1);
                self.send(created, reached.min(revision).max(1)).await?;
                match id.and_then(|id| self.watchers_mut().hide_compacted(id, compacted)) {
                    Some(ended) => self.send(ended, revision).await,
                    None => Ok(()),
                }
            }
            Some(WatchCommand::Cancel(request)) => {
                let revision = self.revision();
                self.counted.remove(&request.watch_id);
                match self.watchers_mut().cancel(request.watch_id) {
                    Some(canceled) => self.send(canceled, revision).await,
                    None => Ok(()),
                }
            }
            Some(WatchCommand::Progress(_)) => {
                if self.admission.rights().is_none() {
                    self.admission = self
                        .access
                        .admit(&Requirement::Login)
                        .await
                        .map_err(GrpcError::into_status)?;
                }
                let revision = self.revision();
                self.progress_wanted.get_or_insert((revision, revision)).1 = revision;
                Ok(())
            }
            None => {
                let why = "expected a `create_request`, `cancel_request` or `progress_request`";
                Err(Status::invalid_argument(why))
            }
        }
    }

    fn count_watcher(&mut self, request: &WatchCreateRequest) -> Result<Option<Hold>, EtcdError> {
        let watchers = &self.watchers;
        if self.counted.len() > watchers.requests().len() {
            self.counted
                .retain(|id, _| watchers.next_revision(*id).is_some());
        }
        self.access
            .begin_call(&self.admission, request.encoded_len())
    }

    /// Checks the rights for a new watcher. After a refusal the stream goes on, as in etcd.
    async fn admit(&mut self, request: &WatchCreateRequest) -> Result<bool, Status> {
        match self.access.admit(&rules::watch(request)).await {
            Ok(admission) => {
                if !std::mem::replace(&mut self.admission, admission).is_same(&self.admission) {
                    self.end_forbidden().await?;
                }
                Ok(true)
            }
            Err(error) if error.is_denial() => {
                // A client without a login must not learn the revision.
                let revision = self.admission.rights().map_or(0, |_| self.revision());
                self.send(refusal(&error.cancel_reason()), revision).await?;
                Ok(false)
            }
            Err(error) => Err(error.into_status()),
        }
    }

    /// Cancels the watchers whose keys the client may no longer read (AUTH-21). If none would be
    /// left, the stream fails instead: clients take more notice of that.
    async fn end_forbidden(&mut self) -> Result<(), Status> {
        self.admission
            .check(&Requirement::Login)
            .map_err(GrpcError::into_status)?;

        let mut forbidden = vec![];
        for (id, request) in self.watchers.requests() {
            if self.admission.check(&rules::watch(request)).is_err() {
                forbidden.push(id);
            }
        }
        if !forbidden.is_empty() && forbidden.len() == self.watchers.requests().len() {
            return Err(EtcdError::PermissionDenied.into_status());
        }

        for id in forbidden {
            let next = self.watchers.next_revision(id);
            if let Some((mut canceled, next)) = self.watchers_mut().cancel(id).zip(next) {
                canceled.cancel_reason = EtcdError::PermissionDenied.cancel_reason();
                self.send(canceled, (next - 1).min(self.revision())).await?;
            }
        }
        Ok(())
    }

    fn revision(&self) -> i64 {
        self.replica.view().read_stale(Keyspace::revision)
    }

    /// Sends the next events. Returns a revision up to which all watchers have theirs.
    async fn deliver_some(&mut self) -> Result<i64, Status> {
        if self
            .watchers
            .lowest
            .is_some_and(|lowest| lowest <= self.revision())
        {
            // ETCD-22: the events of one step wait at a time.
            let drained = self.out.reserve_many(RESPONSES_WAITING).await;
            drained.map_err(|_| client_gone())?;
            self.queued = None;
        }

        let buffer = &self.replica.watch_buffer;
        let bytes_enough = buffer.allowance();
        let (events, reached, ended, revision) = loop {
            let revision = self.revision();
            let Some(lowest) = self.watchers.lowest.filter(|lowest| *lowest <= revision) else {
                return Ok(revision);
            };
            let watchers = Arc::make_mut(&mut self.watchers);
            let step = self.replica.view().read_stale(|keyspace| {
                let (events, reached) = watchers.next_events(
                    keyspace,
                    lowest,
                    bytes_enough,
                    &mut buffer.events.lock(),
                )?;
                let ended =
                    watchers.end_dropped(keyspace.watchable_from(), keyspace.readable_from());
                Some((events, reached, ended, keyspace.revision()))
            });
            // No watcher may be added within a revision: it would lack the events found so far.
            match step {
                Some(step) => break step,
                None => tokio::task::yield_now().await,
            }
        };

        self.queued = buffer.count(events.iter().map(EncodedEvent::bytes).sum());

        for ended in ended {
            self.send(ended, revision).await?;
        }
        if self
            .admission
            .refresh()
            .await
            .map_err(GrpcError::into_status)?
        {
            self.end_forbidden().await?;
        }

        let mut watchers = std::mem::take(&mut self.watchers);
        for (response, upto) in Arc::make_mut(&mut watchers).distribute(&events, reached) {
            self.send(response, upto).await?;
        }
        self.watchers = watchers;

        if reached < revision {
            // Hundreds of streams may catch up at once, and find nothing to send.
            tokio::task::yield_now().await;
        }
        Ok(reached)
    }

    /// Sends all events up to the present revision, however many follow meanwhile.
    async fn catch_up(&mut self) -> Result<(), Status> {
        let target = self.revision();
        loop {
            let reached = self.deliver_some().await?;
            // The revision falls if the keyspace is loaded again after a loss.
            if reached >= target.min(self.revision()) {
                return self.answer_progress_requests(reached).await;
            }
        }
    }

    /// Answers the progress requests that arrived up to `revision`, with one response.
    async fn answer_progress_requests(&mut self, revision: i64) -> Result<(), Status> {
        // Clients apply the response to all their watchers, also to those that start later.
        let is_due = |(oldest, _): &(i64, i64)| {
            *oldest <= revision && !self.watchers.any_starts_after(revision)
        };
        let Some((_, newest)) = self.progress_wanted.filter(is_due) else {
            return Ok(());
        };

        self.progress_wanted = (newest > revision).then_some((newest, newest));
        let progress = WatchResponse {
            watch_id: NO_WATCHER,
            ..WatchResponse::default()
        };
        self.send(progress, revision).await
    }

    async fn report_progress(&self, revision: i64, round: u64) -> Result<(), Status> {
        let ids = self.watchers.due_for_progress(revision, round);
        for watch_id in ids {
            let progress = WatchResponse {
                watch_id,
                ..WatchResponse::default()
            };
            self.send(progress, revision).await?;
        }
        Ok(())
    }

    async fn send(&self, answer: impl Into<WatchAnswer>, revision: i64) -> Result<(), Status> {
        let mut answer = answer.into();
        answer.head.header = Some(self.replica.header(revision));
        let sent = self.out.send(Ok(answer)).await;
        sent.map_err(|_| client_gone())
    }
}

fn client_gone() -> Status {
    Status::cancelled("the client has gone")
}

#[cfg(test)]
mod tests {
    use futures_util::future::{join_all, ready};
    use futures_util::stream::{iter, poll_fn};
    use miniature::Cluster;

    use super::*;
    use crate::Frontend;
    use crate::protocol::{CompactionRequest, EmptyRequest, PutRequest, WatchCancelRequest};
    use crate::service::access::Access::Full;
    use crate::service::kv::revision_of;
    use crate::service::testing::{frontend, serve_watches};
    use crate::state::watchers::tests::{revisions, step, watch};
    use crate::state::watchers::{EXAMINED_AT_ONCE, RESPONSE_BYTES};

    /// A client may go on from its revision with another watch.
    #[tokio::test(start_paused = true)]
    async fn a_progress_response_comes_after_all_events_up_to_its_revision() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let (to, mut requests) = mpsc::channel(1);
        let mut answers = serve_watches(
            front.replica.clone(),
            Full,
            poll_fn(move |cx| requests.poll_recv(cx)).map(Ok).boxed(),
        );
        to.try_send(command(WatchCommand::Create(watch("a", 0))))
            .unwrap();
        assert!(answers.next().await.unwrap().unwrap().created);

        let put = PutRequest {
            key: "a".into(),
            ..PutRequest::default()
        };
        front.keys.clone().put(Full, put).await.unwrap();
        // It finds the event and this request at once.
        to.try_send(command(WatchCommand::Progress(EmptyRequest::default())))
            .unwrap();
        for (id, events) in [(0, 1), (NO_WATCHER, 0)] {
            let answer = answers.next().await.unwrap().unwrap();
            assert_eq!((answer.watch_id, answer.events.len()), (id, events));
        }
    }

    /// Regression: it served no request before it had caught up, so the client could not cancel the
    /// watcher that overloaded it.
    #[tokio::test(start_paused = true)]
    async fn a_stream_that_is_behind_serves_requests() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let (to, mut requests) = mpsc::channel(2);
        let mut answers = serve_watches(
            front.replica.clone(),
            Full,
            poll_fn(move |cx| requests.poll_recv(cx)).map(Ok).boxed(),
        );
        let send = |request| to.try_send(command(request)).unwrap();
        put_large(&front, 3 * RESPONSES_WAITING).await;
        send(WatchCommand::Create(watch("a", 2)));
        assert!(answers.next().await.unwrap().unwrap().created);
        assert!(!answers.next().await.unwrap().unwrap().events.is_empty());

        send(WatchCommand::Progress(EmptyRequest::default()));
        send(WatchCommand::Cancel(WatchCancelRequest { watch_id: 0 }));

        let mut events = 1;
        while let Some(answer) = answers
            .next()
            .await
            .map(Result::unwrap)
            .filter(|it| !it.canceled)
        {
            assert_eq!(answer.watch_id, 0, "progress before all events (ETCD-11)");
            events += answer.events.len();
        }
        assert!(events < 2 * RESPONSES_WAITING, "{events}");
        let progress = answers.next().await.unwrap().unwrap();
        assert_eq!(progress.watch_id, NO_WATCHER);
    }

    /// Puts values of which two fill a step of a catch-up.
    async fn put_large(front: &Frontend, count: usize) {
        for _ in 0..count {
            let put = PutRequest {
                key: "a".into(),
                value: vec![0; RESPONSE_BYTES / 2].into(),
                ..PutRequest::default()
            };
            front.keys.clone().put(Full, put).await.unwrap();
        }
    }

    fn command(request: WatchCommand) -> WatchRequest {
        let request = Some(request);
        WatchRequest { request }
    }

    /// ETCD-11. Otherwise a series of late watchers would starve the others.
    #[tokio::test(start_paused = true)]
    async fn a_catch_up_ends_before_it_starts_over_for_another_watcher() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        put_large(&front, 8).await;
        let late = || command(WatchCommand::Create(watch("a", 2)));
        let requests = [
            late(),
            command(WatchCommand::Progress(EmptyRequest::default())),
            late(),
        ];

        let answers = serve_watches(front.replica.clone(), Full, iter(requests).map(Ok).boxed());
        let ids: Vec<_> = answers
            .take(11)
            .map(|it| it.unwrap().watch_id)
            .collect()
            .await;

        assert_eq!(ids, [&[0; 1 + 8][..], &[NO_WATCHER, 1]].concat());
    }

    /// A client may ask once, and wait for the revision of its last write.
    #[tokio::test(start_paused = true)]
    async fn the_last_progress_request_of_a_stream_that_is_behind_gets_its_revision() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let (to, mut requests) = mpsc::channel(3);
        let mut answers = serve_watches(
            front.replica.clone(),
            Full,
            poll_fn(move |cx| requests.poll_recv(cx)).map(Ok).boxed(),
        );
        let ask = || {
            to.try_send(command(WatchCommand::Progress(EmptyRequest::default())))
                .unwrap();
        };
        put_large(&front, 2 * RESPONSES_WAITING).await;
        to.try_send(command(WatchCommand::Create(watch("a", 2))))
            .unwrap();
        ask();
        assert!(answers.next().await.unwrap().unwrap().created);
        put_large(&front, 8).await;
        ask();

        let progress = answers
            .map(Result::unwrap)
            .filter(|it| ready(it.watch_id == NO_WATCHER))
            .map(|it| revision_of(it.header))
            .take(2)
            .collect::<Vec<_>>();
        let progress = front
            .replica
            .host()
            .clock
            .within(Duration::from_secs(60), progress)
            .await;

        assert!(matches!(progress.unwrap()[..], [33..41, 41]));
    }

    /// Kubernetes compacts every five minutes.
    #[tokio::test(start_paused = true)]
    async fn a_quiet_watcher_learns_of_progress_soon_unless_it_starts_later() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let requests = [9, 0].map(|start| {
            let request = Some(WatchCommand::Create(WatchCreateRequest {
                progress_notify: true,
                ..watch("a", start)
            }));
            Ok(WatchRequest { request })
        });
        let request = Some(WatchCommand::Progress(EmptyRequest::default()));
        let requests = iter(requests).chain(iter([Ok(WatchRequest { request })]));
        let clock = front.replica.host().clock.clone();
        let mut answers = serve_watches(front.replica.clone(), Full, requests.boxed()).skip(2);

        let progress = clock.within(Duration::from_secs(60), answers.next()).await;
        assert_eq!(progress.unwrap().unwrap().unwrap().watch_id, 1);
    }

    /// ETCD-11. The client for Node.js resumes behind the last header, and would skip the rest.
    #[tokio::test(start_paused = true)]
    async fn no_header_is_ahead_of_a_watcher_that_catches_up() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        put_large(&front, 4).await;
        let request = Some(WatchCommand::Create(watch("a", 3)));
        let mut answers = serve_watches(
            front.replica.clone(),
            Full,
            iter([Ok(WatchRequest { request })]).boxed(),
        );

        for (header, events) in [(2, vec![]), (3, vec![3]), (4, vec![4]), (5, vec![5])] {
            let answer = answers.next().await.unwrap().unwrap();
            assert_eq!(revision_of(answer.header), header);
            assert_eq!(revisions(&[answer]), [(0, events)]);
        }

        let mut with_id = watch("a", 3);
        with_id.watch_id = 7;
        let request = Some(WatchCommand::Create(with_id));
        let mut answers = serve_watches(
            front.replica.clone(),
            Full,
            iter([Ok(WatchRequest { request })]).boxed(),
        );
        let created = answers.next().await.unwrap().unwrap();
        assert_eq!(revision_of(created.header), 5, "the exception of ETCD-11");
    }

    /// Regression: after a failover, the streams of quiet keys stopped a front end for a minute.
    #[tokio::test(start_paused = true)]
    async fn a_watcher_far_behind_catches_up_in_steps() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let put = |key: &'static str| {
            let key = key.into();
            front.keys.clone().put(
                Full,
                PutRequest {
                    key,
                    ..PutRequest::default()
                },
            )
        };
        join_all((0..=EXAMINED_AT_ONCE).map(|_| put("busy"))).await;
        let last = revision_of(put("a").await.unwrap().header);
        let mut watchers = Watchers::default();
        watchers.create(watch("a", 1), last);

        let first = front
            .replica
            .read(|keyspace| step(&mut watchers, keyspace, 1));
        assert_eq!(first.await.unwrap(), Some((vec![], last - 2)));

        let request = Some(WatchCommand::Create(watch("a", 1)));
        let answers = serve_watches(
            front.replica.clone(),
            Full,
            iter([Ok(WatchRequest { request })]).boxed(),
        );
        let answer = answers.skip(1).next().await.unwrap().unwrap();
        assert_eq!(revisions(&[answer]), [(0, vec![last])]);
    }

    /// ETCD-12: a stream that sleeps through changes of other keys does not need them.
    #[tokio::test(start_paused = true)]
    async fn a_quiet_watcher_outlasts_compactions() {
        let front = frontend(&Cluster::new(1, 2, 8, 1)).await;
        let request = Some(WatchCommand::Create(watch("a", 0)));
        let requests = iter([Ok(WatchRequest { request })]).boxed();
        let mut answers = serve_watches(front.replica.clone(), Full, requests);
        assert!(answers.next().await.unwrap().unwrap().created);

        for (revision, key) in (2..).zip(["b", "b", "b", "b", "a"]) {
            let put = PutRequest {
                key: key.into(),
                ..PutRequest::default()
            };
            front.keys.clone().put(Full, put).await.unwrap();
            let compaction = CompactionRequest {
                revision,
                ..CompactionRequest::default()
            };
            front
                .compactor
                .clone()
                .compact(Full, compaction)
                .await
                .unwrap();
        }

        let answer = answers.next().await.unwrap().unwrap();
        assert_eq!(revisions(&[answer]), [(0, vec![6])]);
    }
}
