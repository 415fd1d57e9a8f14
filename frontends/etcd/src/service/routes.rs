//! Calls of methods on one listener: gRPC, and JSON over HTTP. `frontend.rs` lists the methods.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Extension, Router};
use futures_util::FutureExt;
use futures_util::stream::{Stream, StreamExt, TryStreamExt, iter, once};
use http_body::Frame;
use metrics::Histogram;
use milonga_frontend_server::answers::AnswerBytes;
use milonga_frontend_server::request_memory::{BodyError, MemoryShare, RequestMemory};
use milonga_frontend_server::roles::check_client;
use milonga_host::{BoxFuture, Clock, Moment};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::limits::DecodeLimits;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tonic::{Code, Status};
use tower::Service;

use super::access::{Access, Admission};
use super::answer_stream::{self, StreamAnswer, body_of};
use super::backlog::Backlog;
use super::etcd_metrics::{CallCounters, CallKind, OpenCall};
use super::own_keyspaces::{CallHandler, OwnKeyspaces};
use super::replica::Answer;
use super::request_stream::read_messages;
use super::screening::{CallContext, IncomingCall, UnauthenticatedRule};
use super::streams::{Messages, until_handed_over, until_stopping, while_synced};
use super::unary;
use super::watch_buffer::WatchBuffer;
use crate::protocol::error::GrpcError;
use crate::protocol::json;
use crate::protocol::large_range::LargeRange;
use crate::state::rules::{Requirement, Rule};
use crate::{API_VERSION, STORAGE_VERSION};

/// Headers of clients that require a leader, in gRPC and JSON: their calls fail at a front end that
/// is cut off.
const REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
const REQUIRE_LEADER_JSON: HeaderName = HeaderName::from_static("grpc-metadata-hasleader");
/// Prefixes of the JSON paths.
const VERSIONS: [&str; 2] = ["/v3", "/v3beta"];

/// A request of the API, in protobuf and JSON.
pub(super) trait ApiRequest: Message + Default + DeserializeOwned + 'static {}

impl<M: Message + Default + DeserializeOwned + 'static> ApiRequest for M {}

/// An answer of the API, in protobuf and JSON.
pub(super) trait ApiResponse: Message + Serialize + 'static {}

impl<M: Message + Serialize + 'static> ApiResponse for M {}

type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;
type GrpcMethod = Arc<dyn Fn(Request) -> ResponseFuture + Send + Sync>;

/// The service of [`Frontend::routes`](crate::Frontend::routes), for HTTP/1.1 and HTTP/2.
#[derive(Clone)]
pub struct EtcdRoutes {
    /// By path, beside the router: its layers would cost more than a put.
    methods: Arc<BTreeMap<String, GrpcMethod>>,
    /// Everything but gRPC.
    pub others: Router,
    /// `None` in the routes of such a keyspace.
    own_keyspaces: Option<Arc<OwnKeyspaces>>,
}

impl EtcdRoutes {
    /// Answers from this front end's keyspace.
    fn call_here(&self, request: Request) -> ResponseFuture {
        match self.methods.get(request.uri().path()) {
            Some(method) if request.version() == Version::HTTP_2 => method(request),
            Some(_) | None => Box::pin(self.others.clone().call(request)),
        }
    }

    pub(super) fn into_handler(self) -> CallHandler {
        Arc::new(move |request| {
            let answer = self.call_here(request);
            Box::pin(answer.map(|Ok(response)| response))
        })
    }
}

impl Service<Request> for EtcdRoutes {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // The router is always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        if let Err(refused) = check_client(&request) {
            let status = Status::permission_denied(refused.to_string());
            return Box::pin(ready(Ok(refuse(&request, &status))));
        }
        let own = self.own_keyspaces.as_ref();
        let Some((keyspaces, client)) =
            own.and_then(|all| Some((all.clone(), all.client_of(&request)?)))
        else {
            return self.call_here(request);
        };

        let routes = self.clone();
        Box::pin(async move {
            let Some(keyspace) = client.other_keyspace().await else {
                return routes.call_here(request).await;
            };
            let is_grpc = is_grpc(&request);
            let answer = keyspaces.call(keyspace, request).await;
            Ok(answer.unwrap_or_else(|why| refuse_as(is_grpc, &why.into_status())))
        })
    }
}

/// Collects methods for [`EtcdRoutes`].
pub(super) struct Methods {
    context: Arc<CallContext>,
    grpc: BTreeMap<String, GrpcMethod>,
    router: Router,
    /// The paths for JSON of each method, by its name in gRPC.
    pub(super) json_paths: BTreeMap<&'static str, Vec<String>>,
}

/// The parts that the calls of one method with a single answer share.
struct UnaryMethod<S> {
    context: Arc<CallContext>,
    service: Arc<S>,
    durations: RequestDurations,
    counters: Arc<CallCounters>,
    /// Only for keys: locks wait for each other, and leases must go on.
    backlog: Option<Backlog>,
    /// True for locks and elections, whose refusals etcd sends as `UNKNOWN`.
    loses_codes: bool,
    without_login: UnauthenticatedRule,
}

impl<S> UnaryMethod<S> {
    /// Screens a call, reads its request, and answers and counts it.
    async fn serve<Q, P, F, R>(
        &self,
        call: fn(Arc<S>, Access, Q) -> F,
        rule: Rule<Q>,
        incoming: IncomingCall,
        read: impl FnOnce(RequestMemory, Body, DecodeLimits) -> R,
    ) -> Result<P, Status>
    where
        F: Future<Output = Answer<P>>,
        R: Future<Output = Result<(Q, MemoryShare), Status>>,
    {
        let open = self.counters.start();
        let mut begun = self.durations.clock.now();
        let (access, timeout) = (incoming.access.clone(), incoming.timeout);
        let loses_codes = self.loses_codes && !access.is_member();
        let finish = |open, begun, answer: Answer<P>| {
            let answer = answer.map_err(|error| {
                if loses_codes && error.is_denial() {
                    EtcdError::WithoutCode(error.to_string())
                } else {
                    error
                }
            });
            self.durations
                .record(open, begun, answer)
                .map_err(GrpcError::into_status)
        };

        let mut screened = match incoming.screen(&self.context, self.without_login).await {
            Ok(screened) => screened,
            Err(refusal) => return finish(open, begun, Err(refusal)),
        };

        let _call = screened.call;
        let read = {
            let mut read = pin!(read(screened.memory, screened.body, screened.limits));
            if let Some(read) = read.as_mut().now_or_never() {
                read
            } else {
                // The client decides how long its body takes, so its rights may be old by then.
                screened.admission = Admission::default();
                let read = read.await;
                begun = self.durations.clock.now();
                read
            }
        };
        let (request, _share) = match read {
            Ok(read) => read,
            Err(refused) => {
                open.end(refused.code());
                return Err(refused);
            }
        };

        let waiting = (self.backlog.as_ref()).map(|backlog| backlog.enter(begun, timeout));
        let mut waiting = match waiting.transpose() {
            Ok(waiting) => waiting,
            Err(refusal) => return finish(open, begun, Err(refusal)),
        };
        let answer = self
            .answer(call, rule, access, screened.admission, request)
            .await;
        if let Some(waiting) = &mut waiting {
            waiting.is_answered = true;
        }
        finish(open, begun, answer)
    }

    /// Calls the handler between the checks of its rule (AUTH-20, AUTH-21).
    async fn answer<Q, P, F: Future<Output = Answer<P>>>(
        &self,
        call: fn(Arc<S>, Access, Q) -> F,
        rule: Rule<Q>,
        access: Access,
        mut admission: Admission,
        request: Q,
    ) -> Answer<P> {
        let needed = rule(&request);
        if needed.is_administrative() || !admission.rights().is_some_and(|it| needed.is_met(it)) {
            admission = access.admit(&needed).await?;
        }
        let keyspace = needed.names_keys().then_some(&self.context.replica);
        if let Some(replica) = keyspace {
            replica.check_whole().await?;
        }

        let answer = call(Arc::clone(&self.service), access, request).await?;
        admission.confirm_answer(&needed).await?;
        // The request may have been the first to learn of a loss.
        if let Some(replica) = keyspace {
            replica.check_whole().await?;
        }
        Ok(answer)
    }
}

type StreamHandler<Q, P> = Box<dyn Fn(Access, Messages<Q>) -> Messages<P> + Send + Sync>;

/// The parts that the calls of one method with a stream of answers share.
struct StreamMethod<Q, P> {
    context: Arc<CallContext>,
    counters: Arc<CallCounters>,
    without_login: UnauthenticatedRule,
    /// Set for streams that last as long as their clients want.
    buffer: Option<WatchBuffer>,
    call: StreamHandler<Q, P>,
}

impl<Q: ApiRequest, P: StreamAnswer> StreamMethod<Q, P> {
    /// Screens a call, and starts its handler.
    async fn open<R: Future<Output = Result<Messages<Q>, Status>>>(
        &self,
        incoming: IncomingCall,
        read: impl FnOnce(RequestMemory, Body, DecodeLimits) -> R,
    ) -> Result<Messages<P>, Status> {
        let (access, needs_log) = (incoming.access.clone(), incoming.needs_log);
        let screened = incoming.screen(&self.context, self.without_login).await;
        let screened = screened
            .inspect_err(|it| self.counters.start().end(it.code()))
            .map_err(GrpcError::into_status)?;

        let _call = screened.call;
        let requests = read(screened.memory, screened.body, screened.limits).await?;
        let replica = &self.context.replica;
        let mut answers = until_handed_over(replica.clone(), (self.call)(access, requests));
        if needs_log {
            answers = while_synced(replica.clone(), answers);
        }
        if let Some(unauthenticated) = screened.unauthenticated {
            answers = unauthenticated.limit(answers);
        }
        Ok(self.counters.count_stream(answers))
    }
}

impl Methods {
    pub(super) fn new(context: CallContext) -> Self {
        metrics::describe_histogram!(
            "milonga_etcd_request_duration_seconds",
            "Time to answer a request, by method and outcome; streams are not counted."
        );
        metrics::describe_gauge!(
            "milonga_etcd_quota_used_ratio",
            "Size of the keys and their history, relative to the quota; above 1, puts are refused."
        );

        Self {
            context: Arc::new(context),
            grpc: BTreeMap::new(),
            router: Router::new(),
            json_paths: BTreeMap::new(),
        }
    }

    /// The routes of all methods that were added, with `others` beside them.
    pub(super) fn into_routes(
        self,
        others: Router,
        own_keyspaces: Option<Arc<OwnKeyspaces>>,
    ) -> EtcdRoutes {
        let version = json!({
            "etcdserver": API_VERSION,
            "etcdcluster": STORAGE_VERSION,
            "storage": STORAGE_VERSION,
        });
        EtcdRoutes {
            methods: Arc::new(self.grpc),
            own_keyspaces,
            others: self
                .router
                .merge(others)
                .route("/version", get(|| async move { axum::Json(version) }))
                .fallback(not_offered),
        }
    }

    /// Adds a method with one request and one answer, by its gRPC name and its JSON paths.
    pub(super) fn unary<S: Send + Sync + 'static, Q: ApiRequest, P: ApiResponse, F>(
        &mut self,
        name: &'static str,
        paths: &[&str],
        service: &Arc<S>,
        call: fn(Arc<S>, Access, Q) -> F,
        rule: Rule<Q>,
    ) where
        F: Future<Output = Answer<P>> + Send + 'static,
    {
        let method = Arc::new(UnaryMethod {
            context: Arc::clone(&self.context),
            service: Arc::clone(service),
            durations: RequestDurations::new(&self.context.replica.host().clock, name),
            counters: CallCounters::new(CallKind::Unary, name),
            backlog: (name.starts_with("etcdserverpb.KV/"))
                .then(|| Backlog::new(&self.context.replica.host().clock)),
            loses_codes: name.starts_with("v3"),
            without_login: if matches!(rule(&Q::default()), Requirement::Nothing) {
                UnauthenticatedRule::Serve
            } else {
                UnauthenticatedRule::RefuseCall
            },
        });

        let for_grpc = Arc::clone(&method);
        self.add_grpc(name, move |mut request| {
            // Hundreds of requests wait at a time, so each keeps as little as possible.
            let method = Arc::clone(&for_grpc);
            let incoming = IncomingCall::new(&method.context, &mut request, REQUIRE_LEADER);
            Box::pin(async move {
                let read = |memory, body, limits| async move {
                    unary::read_message(&memory, body, limits).await
                };
                Ok(unary::response(
                    method.serve(call, rule, incoming, read).await,
                ))
            })
        });

        let json = post(move |mut request: Request| async move {
            let incoming = IncomingCall::new(&method.context, &mut request, REQUIRE_LEADER_JSON);
            let read = |memory, body, limits| async move {
                let (requests, share) = read_json::<Q>(&memory, body, limits).await?;
                Ok((requests.into_iter().next().unwrap_or_default(), share))
            };
            match method.serve(call, rule, incoming, read).await {
                Ok(answer) => json_response(answer),
                Err(why) => failure(&why),
            }
        });
        self.add_json(name, paths, &json);
    }

    /// Adds a method with a stream of answers. Its request comes as a stream of one.
    pub(super) fn server_stream<S: Send + Sync + 'static, Q: ApiRequest, P: StreamAnswer>(
        &mut self,
        name: &'static str,
        paths: &[&str],
        service: &Arc<S>,
        call: fn(Arc<S>, Access, Messages<Q>) -> Messages<P>,
        rule: Rule<Q>,
    ) {
        let service = Arc::clone(service);
        let guarded = move |access: Access, mut requests: Messages<Q>| {
            let service = Arc::clone(&service);
            let answers = async move {
                let request = requests.try_next().await?;
                let needed = rule(request.as_ref().unwrap_or(&Q::default()));
                let serve = move |access| call(service, access, iter(request.map(Ok)).boxed());
                Ok::<_, Status>(access.guard_stream(needed, serve))
            };
            once(answers).try_flatten().boxed()
        };
        self.add_stream(CallKind::ServerStream, name, paths, guarded);
    }

    /// Adds a method with a stream in each direction. Its handler checks each request's rights.
    pub(super) fn bidi_stream<S: Send + Sync + 'static, Q: ApiRequest, P: StreamAnswer>(
        &mut self,
        name: &'static str,
        paths: &[&str],
        service: &Arc<S>,
        call: fn(Arc<S>, Access, Messages<Q>) -> Messages<P>,
    ) {
        let service = Arc::clone(service);
        let call = move |access, requests| call(Arc::clone(&service), access, requests);
        self.add_stream(CallKind::BidiStream, name, paths, call);
    }

    fn add_stream<Q: ApiRequest, P: StreamAnswer>(
        &mut self,
        kind: CallKind,
        name: &'static str,
        paths: &[&str],
        call: impl Fn(Access, Messages<Q>) -> Messages<P> + Send + Sync + 'static,
    ) {
        let method = Arc::new(StreamMethod {
            context: Arc::clone(&self.context),
            without_login: if matches!(kind, CallKind::BidiStream) {
                UnauthenticatedRule::RefuseMessages
            } else {
                UnauthenticatedRule::RefuseCall
            },
            counters: CallCounters::new(kind, name),
            buffer: matches!(kind, CallKind::BidiStream)
                .then(|| self.context.replica.watch_buffer.clone()),
            call: Box::new(call),
        });

        let for_grpc = Arc::clone(&method);
        self.add_grpc(name, move |mut request| {
            let method = Arc::clone(&for_grpc);
            let incoming = IncomingCall::new(&method.context, &mut request, REQUIRE_LEADER);
            Box::pin(async move {
                let context = &method.context;
                let tasks = &context.replica.host().tasks;
                let read =
                    |memory, body, limits| ready(Ok(read_messages(tasks, &memory, body, limits)));
                let answers = match method.open(incoming, read).await {
                    Ok(answers) => until_stopping(&context.stopping, answers),
                    Err(why) => return Ok(why.into_http()),
                };
                Ok(answer_stream::response(answers, method.buffer.clone()))
            })
        });

        let json = post(move |mut request: Request| async move {
            let incoming = IncomingCall::new(&method.context, &mut request, REQUIRE_LEADER_JSON);
            let mut share = MemoryShare::default();
            let share = &mut share;
            let read = move |memory, body, limits| async move {
                let requests;
                (requests, *share) = read_json::<Q>(&memory, body, limits).await?;
                Ok(iter(requests.into_iter().map(Ok)).boxed())
            };

            let mut answers = match method.open(incoming, read).await {
                Ok(answers) => answers.peekable(),
                Err(why) => return failure(&why),
            };

            // The status waits for the first answer, as in etcd. Clients take a success for a watch
            // that exists, and only a failure sends them to another front end.
            if let Some(Err(why)) = Pin::new(&mut answers).peek().await {
                return failure(why);
            }
            json_stream(
                answers.map(|answer| line(answer).into_bytes()),
                method.buffer.clone(),
            )
        });
        self.add_json(name, paths, &json);
    }

    fn add_grpc(
        &mut self,
        name: &str,
        method: impl Fn(Request) -> ResponseFuture + Send + Sync + 'static,
    ) {
        self.grpc.insert(format!("/{name}"), Arc::new(method));
    }

    fn add_json(&mut self, name: &'static str, paths: &[&str], method: &MethodRouter) {
        let listed = self.json_paths.entry(name).or_default();
        for version in VERSIONS {
            for path in paths {
                let path = format!("{version}/{path}");
                self.router = std::mem::take(&mut self.router).route(&path, method.clone());
                listed.push(path);
            }
        }
    }
}

/// Durations of the requests of one method.
struct RequestDurations {
    clock: Clock,
    method: &'static str,
    /// The histogram of successes. Cached, since a lookup by labels is slow.
    answered: Histogram,
}

impl RequestDurations {
    fn new(clock: &Clock, name: &'static str) -> Self {
        let (_, method) = name.split_once('.').unwrap_or_default();
        Self {
            clock: clock.clone(),
            method,
            answered: Self::histogram(method, Code::Ok),
        }
    }

    fn histogram(method: &'static str, code: Code) -> Histogram {
        let labels = [("method", method.to_owned()), ("code", format!("{code:?}"))];
        metrics::histogram!("milonga_etcd_request_duration_seconds", &labels)
    }

    /// Counts a request with its duration, and passes its answer on.
    fn record<P>(&self, call: OpenCall, begun: Moment, answer: Answer<P>) -> Answer<P> {
        call.end(answer.as_ref().err().map_or(Code::Ok, EtcdError::code));
        let seconds = self.clock.now().since(begun).as_secs_f64();
        match &answer {
            Ok(_) => self.answered.record(seconds),
            Err(error) => Self::histogram(self.method, error.code()).record(seconds),
        }
        answer
    }
}

pub(super) async fn not_offered(request: Request) -> Response {
    let path = request.uri().path();
    let status = Status::unimplemented(format!("{path} is not offered by Milonga"));
    refuse(&request, &status)
}

/// An error in the form in which the client asks.
fn refuse(request: &Request, status: &Status) -> Response {
    refuse_as(is_grpc(request), status)
}

fn is_grpc(request: &Request) -> bool {
    let kind = request.headers().get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

fn refuse_as(is_grpc: bool, status: &Status) -> Response {
    if is_grpc {
        return status.clone().into_http::<Body>();
    }
    failure(status)
}

/// Reads a sequence of JSON objects.
async fn read_json<M: ApiRequest>(
    memory: &RequestMemory,
    body: Body,
    limits: DecodeLimits,
) -> Result<(Vec<M>, MemoryShare), Status> {
    let body = memory.read(body, 2 * limits.message_bytes_max).await;
    let (body, share) = body.map_err(|why| match why {
        BodyError::Busy | BodyError::Limit(_) => unary::status_of(why),
        BodyError::TooLarge(_) | BodyError::Incomplete => Status::invalid_argument(why.to_string()),
    })?;
    Ok((json::decode(&body, limits.items_max)?, share))
}

fn json_response<P: ApiResponse>(mut answer: P) -> Response {
    let whole = Extension(AnswerBytes(answer.encoded_len()));
    match LargeRange::take_from(&mut answer) {
        Some(large) => (whole, json_stream(iter(large.into_json(&answer)), None)).into_response(),
        None => axum::Json(answer).into_response(),
    }
}

fn json_stream(
    parts: impl Stream<Item = Vec<u8>> + Unpin + Send + 'static,
    buffer: Option<WatchBuffer>,
) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    let frames = parts.map(|part| Frame::data(part.into()));
    (kind, body_of(frames, buffer)).into_response()
}

/// An answer in a stream.
fn line<P: StreamAnswer>(answer: Result<P, Status>) -> String {
    let value = match answer {
        Ok(answer) => json!({ "result": answer.into_message() }),
        Err(status) => {
            let http = http_status(status.code());
            json!({"error": {
                "grpc_code": status.code() as i32,
                "http_code": http.as_u16(),
                "message": status.message(),
                "http_status": http.canonical_reason(),
            }})
        }
    };
    format!("{value}\n")
}

fn failure(status: &Status) -> Response {
    let message = status.message();
    let body = json!({"error": message, "code": status.code() as i32, "message": message});
    (http_status(status.code()), axum::Json(body)).into_response()
}

/// The status that etcd's gateway gives for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::{BodyDataStream, Bytes, to_bytes};
    use futures_util::stream::pending;
    use http_body_util::BodyExt;
    use milonga_frontend_server::request_memory::BYTES_MAX;
    use miniature::{Cluster, Fault};
    use serde_json::Value;

    use super::*;
    use crate::Frontend;
    use crate::protocol::large_range::PART_BYTES;
    use crate::protocol::{
        PutRequest, RangeRequest, RangeResponse, WatchCommand, WatchCreateRequest, WatchRequest,
    };
    use crate::service::access::Access::Full;
    use crate::service::testing::frontend;

    /// Returns once the status of the response is known.
    async fn post(front: &Frontend, path: &str, body: &Value) -> BodyDataStream {
        let request = Request::post(path).header(REQUIRE_LEADER_JSON, "true");
        let request = request.body(Body::from(body.to_string())).unwrap();
        let response = front.routes(Router::new()).call(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        response.into_body().into_data_stream()
    }

    async fn watch(front: &Frontend) -> BodyDataStream {
        post(
            front,
            "/v3/watch",
            &json!({"create_request": {"key": "YQ=="}}),
        )
        .await
    }

    /// The first line after that of the creation, within a minute.
    async fn second_line(front: &Frontend, lines: BodyDataStream) -> Value {
        let mut lines = lines.skip(1);
        let minute = Duration::from_secs(60);
        let line = front
            .replica
            .host()
            .clock
            .within(minute, lines.next())
            .await;
        serde_json::from_slice(&line.unwrap().unwrap().unwrap()).unwrap()
    }

    /// Regression: the status came first, and the watch began after the client's next put.
    #[tokio::test(start_paused = true)]
    async fn a_json_watch_has_every_change_after_its_status() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let other = frontend(&cluster).await;
        // The watch needs a second attempt to learn its revision.
        let mut lost = Some(Fault::LoseRequest);
        cluster.rule(move |_, _| lost.take());

        let lines = watch(&front).await;
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_millis(1))
            .await;
        drop(post(&other, "/v3/kv/put", &json!({"key": "YQ=="})).await);

        let line = second_line(&front, lines).await;
        assert_eq!(line["result"]["events"][0]["kv"]["mod_revision"], "2");
    }

    #[tokio::test(start_paused = true)]
    async fn a_json_watch_that_requires_a_leader_ends_without_the_log() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let lines = watch(&front).await;

        cluster.rule(|_, _| Some(Fault::LoseRequest));

        let line = second_line(&front, lines).await;
        assert_eq!(line["error"]["grpc_code"], Code::Unavailable as i32);
    }

    /// Regression: each client that listed a range took a copy of it in memory.
    #[tokio::test(start_paused = true)]
    async fn a_large_range_is_sent_in_parts_that_make_up_the_whole_answer() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        for number in 0..8 {
            let key = format!("a{number}").into();
            let value = vec![number; PART_BYTES / 2].into();
            let put = PutRequest {
                key,
                value,
                ..PutRequest::default()
            };
            front.keys.clone().put(Full, put).await.unwrap();
        }
        let asked = json!({"key": "YQ==", "range_end": "Yg==", "limit": 7});
        let request: RangeRequest = serde_json::from_value(asked.clone()).unwrap();
        let expected = front.keys.clone().range(Full, request).await.unwrap();
        let joined = async |body: BodyDataStream| {
            let parts: Vec<Bytes> = body.map(Result::unwrap).collect().await;
            assert!(parts.iter().all(|part| part.len() < 2 * PART_BYTES));
            parts.concat()
        };

        let json = joined(post(&front, "/v3/kv/range", &asked).await).await;
        let grpc = unary::response(Ok(expected.clone())).into_body();
        let grpc = joined(grpc.into_data_stream()).await;

        assert!(serde_json::from_slice::<Value>(&json).unwrap() == json!(expected));
        let memory = front.request_memory();
        let read = unary::read_message::<RangeResponse>(
            memory,
            grpc.into(),
            DecodeLimits {
                message_bytes_max: 2 << 20,
                items_max: 1_024,
            },
        );
        assert!(read.await.unwrap().0 == expected);
    }

    /// A front end that lost its log a minute ago.
    async fn cut_off() -> Frontend {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        cluster.rule(|_, _| Some(Fault::LoseRequest));
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(60))
            .await;
        front
    }

    async fn answer(front: &Frontend, request: axum::http::request::Builder, body: Value) -> Value {
        let request = request.body(Body::from(body.to_string())).unwrap();
        let response = front.routes(Router::new()).call(request).await.unwrap();
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    /// Regression: a client that required a leader got old data, and stayed.
    #[tokio::test(start_paused = true)]
    async fn without_the_log_a_call_that_requires_a_leader_is_refused() {
        let front = cut_off().await;
        let json = Request::post("/v3/kv/range").header(REQUIRE_LEADER_JSON, "true");
        let grpc = Request::post("/etcdserverpb.KV/Range").header(REQUIRE_LEADER, "true");
        let serializable = Body::from(&b"\0\0\0\0\x05\x0a\x01a\x38\x01"[..]);
        let grpc = grpc.version(Version::HTTP_2).body(serializable).unwrap();

        let json = answer(&front, json, json!({"key": "YQ==", "serializable": true})).await;
        let grpc = front.routes(Router::new()).call(grpc).await.unwrap();

        assert_eq!(json["error"], "etcdserver: no leader");
        let status = Status::from_header_map(grpc.headers()).unwrap();
        assert_eq!(status.message(), "etcdserver: no leader");
    }

    /// A restart would end the serializable reads, too, until the log is back.
    #[tokio::test(start_paused = true)]
    async fn without_the_log_only_the_liveness_probe_passes() {
        let front = cut_off().await;
        for (path, expected) in [("/health?serializable=true", "true"), ("/health", "false")] {
            let answer = answer(&front, Request::get(path), Value::Null).await;
            assert_eq!(answer["health"], expected, "{path}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_the_log_the_status_names_no_leader() {
        let request = Request::post("/v3/maintenance/status");
        let status = answer(&cut_off().await, request, json!({})).await;
        assert_eq!(status["errors"], json!(["etcdserver: no leader"]));
        assert_eq!(status.get("leader"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn without_the_log_a_transaction_is_answered_if_all_its_ranges_are_serializable() {
        let front = cut_off().await;
        let range = |flag| json!([{"request_range": {"key": "YQ==", "serializable": flag}}]);
        for (txn, is_answered) in [
            (json!({"success": range(true)}), true),
            (
                json!({"success": range(true), "failure": range(false)}),
                false,
            ),
            (json!({"compare": [{"key": "YQ=="}]}), false),
        ] {
            let answer = answer(&front, Request::post("/v3/kv/txn"), txn).await;
            assert_eq!(answer.get("header").is_some(), is_answered, "{answer}");
        }
    }

    /// BODY-1. Regression: large puts filled the memory while they waited for the log.
    #[tokio::test(start_paused = true)]
    async fn a_large_put_holds_its_memory_until_it_is_answered() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let mut others = MemoryShare::default();
        front
            .request_memory()
            .grow(&mut others, BYTES_MAX - 50_000)
            .unwrap();
        let json = async |letters: usize| {
            let put = json!({"key": "YQ==", "value": "A".repeat(letters)});
            answer(&front, Request::post("/v3/kv/put"), put).await["error"].take()
        };
        let grpc = async || {
            let put = PutRequest {
                key: "a".into(),
                value: vec![0; 40_000].into(),
                ..PutRequest::default()
            };
            let length = (put.encoded_len() as u32).to_be_bytes();
            let body = [&[0], &length[..], &put.encode_to_vec()].concat();
            let request = Request::post("/etcdserverpb.KV/Put").version(Version::HTTP_2);
            let request = request.body(Body::from(body)).unwrap();
            let response = front.routes(Router::new()).call(request).await.unwrap();
            Status::from_header_map(response.headers()).map(|it| it.code())
        };

        let after_grpc = tokio::join!(biased; grpc(), json(40_000), json(4));
        let after_json = tokio::join!(biased; json(40_000), grpc());

        let busy = json!("etcdserver: too many requests");
        assert_eq!(after_grpc, (None, busy, Value::Null));
        assert_eq!(after_json, (Value::Null, Some(Code::ResourceExhausted)));
        assert_eq!(
            front
                .replica
                .read(milonga_store::keys::keyspace::Keyspace::revision)
                .await,
            Ok(4)
        );
    }

    /// ETCD-19.
    #[tokio::test(start_paused = true)]
    async fn a_backlog_refuses_the_puts_that_it_would_make_late() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let routes = front.routes(Router::new());
        let put = async |timeout: &str| {
            let request = Request::post("/v3/kv/put").header("grpc-timeout", timeout);
            let request = request.body(Body::from(r#"{"key": "YQ=="}"#)).unwrap();
            routes.clone().call(request).await.unwrap().status()
        };
        let writers = (0..40).map(|_| async {
            while put("5S").await.is_success() {}
            panic!("a put with enough time was refused");
        });
        let hurried = async {
            let first = put("1m").await;
            let clock = &front.replica.host().clock;
            clock.sleep(Duration::from_millis(400)).await;
            [first, put("1m").await]
        };

        let statuses = tokio::select! {
            biased;
            _ = futures_util::future::join_all(writers) => unreachable!(),
            statuses = hurried => statuses,
        };

        assert_eq!(statuses, [StatusCode::OK, StatusCode::TOO_MANY_REQUESTS]);
    }

    /// A request for a watch, behind gRPC's prefix.
    fn framed_watch(key_bytes: usize) -> Vec<u8> {
        let create = WatchCreateRequest {
            key: vec![b'k'; key_bytes].into(),
            ..WatchCreateRequest::default()
        };
        let request = Some(WatchCommand::Create(create));
        let message = WatchRequest { request }.encode_to_vec();
        [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat()
    }

    /// Opens a stream whose client sends `bytes`, in parts that split prefixes, and falls silent.
    async fn open_stream(front: &Frontend, method: &str, bytes: &[u8]) -> Body {
        let parts: Vec<_> = bytes.chunks(3).map(<[u8]>::to_vec).collect();
        let body = Body::from_stream(iter(parts).map(Ok::<_, Infallible>).chain(pending()));
        let request = Request::post(format!("/etcdserverpb.{method}"))
            .version(Version::HTTP_2)
            .body(body)
            .unwrap();
        let response = front.routes(Router::new()).call(request).await.unwrap();
        response.into_body()
    }

    /// The code with which a stream ends, if it does within so many seconds.
    async fn end_within(front: &Frontend, seconds: u64, answers: &mut Body) -> Option<Code> {
        let clock = &front.replica.host().clock;
        let ended = clock.within(Duration::from_secs(seconds), answers.collect());
        let answers = ended.await.ok()?.unwrap();
        Some(
            Status::from_header_map(answers.trailers().unwrap())
                .unwrap()
                .code(),
        )
    }

    fn take_memory(front: &Frontend, bytes: usize) -> Result<MemoryShare, BodyError> {
        let mut share = MemoryShare::default();
        front.request_memory().grow(&mut share, bytes)?;
        Ok(share)
    }

    /// BODY-1, also if the client reads no answers. Each stream could hold 2 MiB forever.
    #[tokio::test(start_paused = true)]
    async fn an_unfinished_message_of_a_stream_holds_memory_until_it_times_out() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let clock = &front.replica.host().clock;
        for method in ["Watch/Watch", "Lease/LeaseKeepAlive"] {
            let mut answers = open_stream(&front, method, &framed_watch(40_000)[..30_000]).await;
            assert_eq!(end_within(&front, 1, &mut answers).await, None);
            assert!(take_memory(&front, BYTES_MAX).is_err(), "{method}");

            clock.sleep(Duration::from_secs(60)).await;

            assert!(take_memory(&front, BYTES_MAX).is_ok(), "{method}");
            assert_eq!(
                end_within(&front, 1, &mut answers).await,
                Some(Code::Cancelled)
            );
        }
    }

    /// BODY-1.
    #[tokio::test(start_paused = true)]
    async fn without_memory_only_a_large_message_ends_its_stream() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let _others = take_memory(&front, BYTES_MAX).unwrap();
        for (key_bytes, expected) in [(1, None), (40_000, Some(Code::ResourceExhausted))] {
            let mut answers = open_stream(&front, "Watch/Watch", &framed_watch(key_bytes)).await;
            assert_eq!(end_within(&front, 1, &mut answers).await, expected);
        }
    }

    /// The client of a watch may send nothing for days.
    #[tokio::test(start_paused = true)]
    async fn an_idle_watch_holds_no_memory_and_does_not_time_out() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let requests = [1, 40_000, 2, 40_000].map(framed_watch).concat();

        let mut answers = open_stream(&front, "Watch/Watch", &requests).await;

        assert!(answers.frame().await.unwrap().unwrap().is_data());
        assert_eq!(end_within(&front, 60, &mut answers).await, None);
        assert!(take_memory(&front, BYTES_MAX).is_ok());
    }

    /// Regression: a script that misspelt the field was told that it had resigned.
    #[tokio::test(start_paused = true)]
    async fn a_leader_must_name_its_key() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        for path in ["/v3/election/resign", "/v3/election/proclaim"] {
            let answer = answer(&front, Request::post(path), json!({})).await;
            assert_eq!(answer["error"], r#""leader" field must be provided"#);
        }
    }

    /// Regression: `option httpchk` of a proxy found no front end healthy.
    #[tokio::test(start_paused = true)]
    async fn a_check_with_options_tells_the_health() {
        let lost = cut_off().await;
        let healthy = frontend(&Cluster::new(1, 1, 8, 1)).await;
        for (front, expected) in [(healthy, "true"), (lost, "false")] {
            for path in ["/", "/health", "/readyz"] {
                let answer = answer(&front, Request::options(path), Value::Null).await;
                assert_eq!(answer["health"], expected, "{path}");
            }
        }
    }

    /// Regression: every put failed, and every health check passed.
    #[tokio::test(start_paused = true)]
    async fn a_full_disk_fails_the_health_checks_that_cover_writes() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let get = async |path| answer(&front, Request::get(path), Value::Null).await;

        cluster.in_reserve("u-01");

        let reason = get("/health").await["reason"].to_string();
        assert!(reason.contains("u-01 is full"), "{reason}");
        assert_eq!(get("/health?exclude=NOSPACE").await["health"], "true");
        for path in ["/v3/maintenance/alarm", "/v3/maintenance/status"] {
            let answer = answer(&front, Request::post(path), json!({})).await;
            assert!(answer.to_string().contains("NOSPACE"), "{answer}");
        }
        cluster.full("u-01", false);
        assert_eq!(get("/health").await["health"], "true");
    }
}
