//! The guard of a log unit, a sequencer or an archiver: keeps untrusted clients to their streams.
//!
//! ```text
//! client ── request ─▶ guard ─▶ server ─▶ guard ── the reply, without others' records ─▶ client
//!                        └── a user's grants? ─▶ layout server ─▶ its caretaker ─▶ the users
//! ```
//! `milonga-wire` says which streams a message needs. A certificate decides for readers and
//! writers. For users, a caretaker does, since only clients can replay the object with the grants.
//!
//! - AUTH-40 A server sends a record only to a client that may read all its streams.
//! - AUTH-41 A user's permission counts for three seconds from the moment it was asked for. A
//!   refusal rests on a question that was asked after the request had arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_wire::limits::GRANTED_STREAMS_MAX;
use milonga_wire::{
    Caller, LayoutReply, LayoutRequest, Refusal, Reply, Request, Role, ServerName, StreamAccess,
    StreamId, Term, UnitRequest,
};
use tokio::sync::{Semaphore, oneshot};

use crate::net::{NetworkRequest, NetworkResponse};
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{AsyncMutex, Mutex};
use crate::{Clock, Host, Moment, Network, Peer, Responder, WeakTasks};

/// Time for which a permission is cached (AUTH-41).
const PERMISSION_TIME: Duration = Duration::from_secs(3);
/// Shortest interval between two questions about one user.
const QUESTION_PAUSE: Duration = Duration::from_millis(5);
const QUESTION_TIMEOUT: Duration = Duration::from_millis(800);
/// Reads of one user whose records may wait in memory for a decision.
const READS_MAX: usize = 8;

/// A server behind a [`StreamGuard`].
pub trait GuardedServer: Send + Sync + 'static {
    /// Serves a request that a user's grants do not forbid.
    fn serve_permitted(
        self: Arc<Self>,
        caller: &Caller,
        request: NetworkRequest,
        respond: Responder,
    );

    /// The layout servers, as far as the server knows them.
    fn layout_servers(&self) -> Vec<Peer>;

    /// The streams that `request` reads without naming them: those of a subscription.
    fn implied_streams(&self, _request: &Request) -> Vec<StreamId> {
        vec![]
    }
}

/// Checks the requests and filters the replies of one server.
pub struct StreamGuard {
    net: Arc<dyn Network>,
    clock: Clock,
    tasks: WeakTasks,
    users: Mutex<BTreeMap<ServerName, Arc<UserPermissions>>>,
    /// The layout server that has answered last.
    preferred: AtomicUsize,
}

/// Recent decisions about one user.
struct UserPermissions {
    /// True for each permitted use of a stream, with the time at which the caretaker was asked.
    decisions: Mutex<BTreeMap<(StreamAccess, StreamId), (bool, Moment)>>,
    /// Locked during a question; holds the time of the last one.
    asked: AsyncMutex<Option<Moment>>,
    reads: Semaphore,
}

impl StreamGuard {
    /// A guard that knows no user yet.
    pub fn new(host: &Host) -> Arc<Self> {
        Arc::new(Self {
            net: Arc::clone(&host.net),
            clock: host.clock.clone(),
            tasks: host.tasks.downgrade(),
            users: Mutex::default(),
            preferred: AtomicUsize::new(0),
        })
    }

    /// Passes a request on to `server`, which checks the certificate by [`milonga_wire::admit`].
    /// The requests of a user may overtake each other.
    pub fn serve(
        self: &Arc<Self>,
        server: Arc<dyn GuardedServer>,
        caller: &Caller,
        request: NetworkRequest,
        mut respond: Responder,
    ) {
        if caller.role == Role::User {
            let call = UserCall {
                guard: Arc::clone(self),
                user: self.permissions_of(&caller.name),
                caller: caller.clone(),
                server,
            };
            return self.tasks.spawn_essential("requests", async move {
                match call.serve(request, &respond).await {
                    Ok(response) => respond.send_with(response.reply, response.payload),
                    Err(refusal) => respond.send(Err(refusal)),
                }
            });
        }

        if !caller.is_trusted() && is_read(&request) {
            let readable = caller.readable_streams();
            respond = respond.map(move |response| withhold(response, &readable));
        }
        server.serve_permitted(caller, request, respond);
    }

    fn permissions_of(&self, name: &ServerName) -> Arc<UserPermissions> {
        let mut users = self.users.lock();
        if !users.contains_key(name) {
            let now = self.clock.now();
            users.retain(|_, user| user.expire(now) || Arc::strong_count(user) > 1);
        }
        let user = users.entry(name.clone()).or_insert_with(|| {
            Arc::new(UserPermissions {
                decisions: Mutex::default(),
                asked: AsyncMutex::new(None),
                reads: Semaphore::new(READS_MAX),
            })
        });
        Arc::clone(user)
    }
}

impl UserPermissions {
    /// Drops old decisions. Returns true if some remain.
    fn expire(&self, now: Moment) -> bool {
        let mut decisions = self.decisions.lock();
        decisions.retain(|_, (_, asked)| now.since(*asked) < PERMISSION_TIME);
        !decisions.is_empty()
    }
}

/// One request of a user.
struct UserCall {
    guard: Arc<StreamGuard>,
    server: Arc<dyn GuardedServer>,
    caller: Caller,
    user: Arc<UserPermissions>,
}

impl UserCall {
    async fn serve(
        &self,
        request: NetworkRequest,
        respond: &Responder,
    ) -> Result<NetworkResponse, Refusal> {
        let (access, mut streams) = request.head.request.needed_streams();
        streams.extend(self.server.implied_streams(&request.head.request));
        self.require(access, streams).await?;

        let is_read = is_read(&request);
        let _turn = if is_read {
            self.user.reads.acquire().await.ok()
        } else {
            None
        };
        let (send, answered) = oneshot::channel();
        let inner = respond.divert(|response| drop(send.send(response)));
        Arc::clone(&self.server).serve_permitted(&self.caller, request, inner);
        let response = answered.await.map_err(|_| Refusal::Draining)?;

        let streams = response.reply.as_ref().map_or_default(Reply::shown_streams);
        let denied = self.find_denied(StreamAccess::Read, streams).await?;
        Ok(withhold(response, &|stream| !denied.contains(&stream)))
    }

    async fn require(
        &self,
        access: StreamAccess,
        streams: BTreeSet<StreamId>,
    ) -> Result<(), Refusal> {
        match self.find_denied(access, streams).await?.first() {
            Some(stream) => Err(self.caller.refusal(access, *stream)),
            None => Ok(()),
        }
    }

    /// Those of `streams` that the user may not use (AUTH-41).
    async fn find_denied(
        &self,
        access: StreamAccess,
        mut streams: BTreeSet<StreamId>,
    ) -> Result<BTreeSet<StreamId>, Refusal> {
        let clock = &self.guard.clock;
        let arrived = clock.now();
        let mut denied = BTreeSet::new();
        let mut take_known = |streams: &mut BTreeSet<StreamId>| {
            let decisions = self.user.decisions.lock();
            let now = clock.now();
            streams.retain(|stream| match decisions.get(&(access, *stream)) {
                Some((true, asked)) if now.since(*asked) < PERMISSION_TIME => false,
                Some((false, asked)) if *asked > arrived => !denied.insert(*stream),
                Some(_) | None => true,
            });
        };

        take_known(&mut streams);
        if streams.is_empty() {
            return Ok(denied);
        }

        let turn = clock.within(PERMISSION_TIME, self.user.asked.lock()).await;
        let mut last = turn.map_err(|_| Refusal::GrantsUnknown)?;
        take_known(&mut streams);

        for page in Vec::from_iter(streams).chunks(GRANTED_STREAMS_MAX) {
            if let Some(since) = last
                .map(|it| clock.now().since(it))
                .filter(|it| *it < QUESTION_PAUSE)
            {
                clock.sleep(QUESTION_PAUSE.saturating_sub(since)).await;
            }
            let asked = *last.insert(clock.now());
            let answers = self.ask_caretakers(access, page).await?;

            self.user.expire(asked);
            let mut decisions = self.user.decisions.lock();
            for (stream, is_allowed) in page.iter().zip(answers) {
                denied.extend((!is_allowed).then_some(*stream));
                // A client can invent any number of streams.
                if is_allowed || decisions.len() < GRANTED_STREAMS_MAX {
                    decisions.insert((access, *stream), (is_allowed, asked));
                }
            }
        }
        Ok(denied)
    }

    async fn ask_caretakers(
        &self,
        access: StreamAccess,
        streams: &[StreamId],
    ) -> Result<Vec<bool>, Refusal> {
        let StreamGuard { net, preferred, .. } = &*self.guard;
        let servers = self.server.layout_servers();
        let first = preferred.load(Ordering::Relaxed);
        for index in (first..first + servers.len()).map(|index| index % servers.len()) {
            let question = Request::Layout(LayoutRequest::Grants {
                user: self.caller.name.clone(),
                access,
                streams: streams.to_vec(),
            });
            let request = NetworkRequest::new(self.caller.cluster, None, Term::GENESIS, question);
            let response = net.call(&servers[index], request, QUESTION_TIMEOUT).await;
            let answer = match response.map(|it| it.reply) {
                Ok(Ok(Reply::Layout(LayoutReply::Grants(answers))))
                    if answers.len() == streams.len() =>
                {
                    Ok(answers)
                }
                Ok(Err(refusal @ Refusal::OverLimit { .. })) => Err(refusal),
                Ok(_) | Err(_) => continue,
            };

            preferred.store(index, Ordering::Relaxed);
            return answer;
        }
        Err(Refusal::GrantsUnknown)
    }
}

fn is_read(request: &NetworkRequest) -> bool {
    matches!(
        request.head.request,
        Request::Unit(UnitRequest::Read { .. })
            | Request::Layout(LayoutRequest::ReadArchive { .. })
    )
}

/// Removes the records that the client may not read from a response (AUTH-40).
fn withhold(mut response: NetworkResponse, may_read: &dyn Fn(StreamId) -> bool) -> NetworkResponse {
    if let Ok(reply) = &mut response.reply {
        reply.withhold(&mut response.payload, may_read);
    }
    response
}
