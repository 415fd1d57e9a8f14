//! The methods of the API on one listener: gRPC, and JSON over HTTP.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderName, StatusCode, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, options, post};
use futures_util::stream::{Stream, StreamExt, iter};
use metrics::Histogram;
use milonga_host::{BoxFuture, Clock, Moment};
use milonga_wire::{Caller, Role};
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tonic::codec::CompressionEncoding;
use tonic::server::Grpc;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{Service, service_fn};

use crate::API_VERSION;
use crate::protocol::error::EtcdError;
use crate::protocol::json;
use crate::protocol::large_range::LargeRange;
use crate::protocol::limits::DecodeLimits;
use crate::request_memory::{BodyError, MemoryShare};
use crate::service::frontend::{Answer, Frontend, Messages};
use crate::service::health::HealthScope;
use crate::service::unary;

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

/// The service of [`Frontend::routes`], for HTTP/1.1 and HTTP/2.
#[derive(Clone)]
pub struct EtcdRoutes {
    /// By path, beside the router: its layers would cost more than a put.
    methods: Arc<BTreeMap<String, GrpcMethod>>,
    /// Everything but gRPC.
    pub others: Router,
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
        if let Some(refused) = refused_client(&request) {
            return Box::pin(ready(Ok(refused)));
        }
        match self.methods.get(request.uri().path()) {
            Some(method) if request.version() == Version::HTTP_2 => method(request),
            Some(_) | None => Box::pin(self.others.call(request)),
        }
    }
}

struct Methods {
    front: Frontend,
    grpc: BTreeMap<String, GrpcMethod>,
    router: Router,
}

impl Methods {
    /// Adds a method with one request and one answer, by its gRPC name and its JSON paths.
    fn unary<Q: ApiRequest, P: ApiResponse, F>(
        &mut self,
        name: &'static str,
        paths: &[&str],
        call: fn(Frontend, Q) -> F,
    ) where
        F: Future<Output = Answer<P>> + Send + 'static,
    {
        let durations = Arc::new(RequestDurations::new(&self.front, name));
        let (front, grpc_durations) = (self.front.clone(), Arc::clone(&durations));
        self.add_grpc(name, move |request| {
            let front = front.called_by(request.extensions().get());
            let is_refused = is_set(&request, REQUIRE_LEADER) && front.is_cut_off();
            // Hundreds of requests wait at a time, so each keeps as little as possible.
            let (durations, body) = (Arc::clone(&grpc_durations), request.into_body());
            Box::pin(async move {
                let read = unary::read_message(
                    front.request_memory(),
                    body,
                    DecodeLimits::new(front.shared.info.limits.operations_max),
                );
                let (request, _share) = match read.await {
                    Ok(read) => read,
                    Err(refused) => return Ok(refused.into_http()),
                };
                let begun = durations.clock.now();
                let answer = if is_refused {
                    Err(EtcdError::LogLost)
                } else {
                    call(front, request).await
                };
                let answer = durations.record(begun, answer);
                Ok(unary::response(answer.map_err(Status::from)))
            })
        });
        let front = self.front.clone();
        let json = post(move |request: Request| async move {
            let front = front.called_by(request.extensions().get());
            let is_refused = is_set(&request, REQUIRE_LEADER_JSON) && front.is_cut_off();
            let (request, _share) = match read_json(&front, request.into_body()).await {
                Ok((requests, share)) => (requests.into_iter().next().unwrap_or_default(), share),
                Err(why) => return failure(&why),
            };
            let begun = durations.clock.now();
            let answer = if is_refused {
                Err(EtcdError::LogLost)
            } else {
                call(front, request).await
            };
            match durations.record(begun, answer) {
                Ok(answer) => json_response(answer),
                Err(error) => failure(&error.into()),
            }
        });
        self.add_json(paths, &json);
    }

    /// Adds a method with streams of requests and answers.
    fn streaming<Q: ApiRequest, P: ApiResponse>(
        &mut self,
        name: &str,
        paths: &[&str],
        call: fn(Frontend, Messages<Q>) -> Messages<P>,
    ) {
        let call =
            move |front: Frontend, requests| front.clone().until_handed_over(call(front, requests));
        let front = self.front.clone();
        self.add_grpc(name, move |request| {
            let front = front.called_by(request.extensions().get());
            let needs_log = is_set(&request, REQUIRE_LEADER);
            Box::pin(async move {
                let codec = ProstCodec::<P, Q>::default();
                let mut server = Grpc::new(codec)
                    .accept_compressed(CompressionEncoding::Gzip)
                    .max_decoding_message_size(
                        DecodeLimits::new(front.shared.info.limits.operations_max)
                            .message_bytes_max,
                    );
                let method = service_fn(|request: tonic::Request<Streaming<Q>>| {
                    let mut answers =
                        front.until_stopping(call(front.clone(), request.into_inner().boxed()));
                    if needs_log {
                        answers = front.clone().while_synced(answers);
                    }
                    ready(Ok(tonic::Response::new(answers)))
                });
                Ok(server.streaming(method, request).await.map(Body::new))
            })
        });
        let front = self.front.clone();
        let json = post(move |request: Request| async move {
            let front = front.called_by(request.extensions().get());
            let needs_log = is_set(&request, REQUIRE_LEADER_JSON);
            let (requests, _share) = match read_json::<Q>(&front, request.into_body()).await {
                Ok(read) => read,
                Err(why) => return failure(&why),
            };
            let mut answers = call(front.clone(), iter(requests.into_iter().map(Ok)).boxed());
            if needs_log {
                answers = front.while_synced(answers);
            }
            // The status waits for the first answer, as in etcd. Clients take a success for a watch
            // that exists, and only a failure sends them to another front end.
            let mut answers = answers.peekable();
            if let Some(Err(why)) = Pin::new(&mut answers).peek().await {
                return failure(why);
            }
            json_stream(answers.map(|answer| line(answer).into_bytes()))
        });
        self.add_json(paths, &json);
    }

    fn add_grpc(
        &mut self,
        name: &str,
        method: impl Fn(Request) -> ResponseFuture + Send + Sync + 'static,
    ) {
        self.grpc.insert(format!("/{name}"), Arc::new(method));
    }

    fn add_json(&mut self, paths: &[&str], method: &MethodRouter) {
        for version in VERSIONS {
            for path in paths {
                let path = format!("{version}/{path}");
                self.router = std::mem::take(&mut self.router).route(&path, method.clone());
            }
        }
    }
}

/// Adds methods, each with its gRPC name and its JSON paths.
macro_rules! add_methods {
    ($methods:ident: $($kind:ident $name:literal $paths:tt $call:ident;)*) => {
        $( $methods.$kind($name, &$paths, Frontend::$call); )*
    };
}

impl Frontend {
    /// All methods that this front end offers, for HTTP/1.1 and HTTP/2. A listener that knows a
    /// client's certificate adds it to each request as an `Arc<Caller>`; without it, a client may
    /// do what the front end may.
    ///
    /// `others` are served beside them, to the same clients.
    pub fn routes(&self, others: Router) -> EtcdRoutes {
        metrics::describe_histogram!(
            "milonga_etcd_request_duration_seconds",
            "Time to answer a request, by method and outcome; streams are not counted."
        );
        metrics::describe_gauge!(
            "milonga_etcd_quota_used_ratio",
            "Size of the keys and their history, relative to the quota; above 1, puts are refused."
        );
        let mut methods = Methods {
            front: self.clone(),
            grpc: BTreeMap::new(),
            router: Router::new(),
        };
        add_methods! { methods:
            unary "etcdserverpb.KV/Range" ["kv/range"] range;
            unary "etcdserverpb.KV/Put" ["kv/put"] put;
            unary "etcdserverpb.KV/DeleteRange" ["kv/deleterange"] delete_range;
            unary "etcdserverpb.KV/Txn" ["kv/txn"] txn;
            unary "etcdserverpb.KV/Compact" ["kv/compaction"] compact;
            streaming "etcdserverpb.Watch/Watch" ["watch"] watch;
            unary "etcdserverpb.Lease/LeaseGrant" ["lease/grant"] grant_lease;
            unary "etcdserverpb.Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"] revoke_lease;
            streaming "etcdserverpb.Lease/LeaseKeepAlive" ["lease/keepalive"] keep_leases;
            unary "etcdserverpb.Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"] show_lease;
            unary "etcdserverpb.Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"] list_leases;
            unary "etcdserverpb.Cluster/MemberList" ["cluster/member/list"] list_members;
            unary "etcdserverpb.Maintenance/Status" ["maintenance/status"] status;
            unary "etcdserverpb.Maintenance/Alarm" ["maintenance/alarm"] alarms;
            unary "etcdserverpb.Maintenance/HashKV" ["maintenance/hash", "maintenance/hashkv"] checksum;
            unary "etcdserverpb.Maintenance/Defragment" ["maintenance/defragment"] do_nothing;
            streaming "etcdserverpb.Maintenance/Snapshot" ["maintenance/snapshot"] snapshot;
            unary "etcdserverpb.Auth/AuthStatus" ["auth/status"] do_nothing;
            unary "etcdserverpb.Auth/UserList" ["auth/user/list"] do_nothing;
            unary "etcdserverpb.Auth/RoleList" ["auth/role/list"] do_nothing;
            unary "grpc.health.v1.Health/Check" [] check_health;
            unary "v3lockpb.Lock/Lock" ["lock/lock"] lock;
            unary "v3lockpb.Lock/Unlock" ["lock/unlock"] unlock;
            unary "v3electionpb.Election/Campaign" ["election/campaign"] campaign;
            unary "v3electionpb.Election/Proclaim" ["election/proclaim"] proclaim;
            unary "v3electionpb.Election/Leader" ["election/leader"] leader;
            unary "v3electionpb.Election/Resign" ["election/resign"] resign;
            streaming "v3electionpb.Election/Observe" ["election/observe"] observe;
        }
        let front = self.clone();
        let health = |uri: Uri| async move { front.health(uri.query().unwrap_or_default()).await };
        let check = |scope| {
            let front = self.clone();
            move || front.health_of(scope)
        };
        // HAProxy checks with `OPTIONS`, by default for `/`.
        let by_proxy = options(check(HealthScope::Writes));
        let version = json!({"etcdserver": API_VERSION, "etcdcluster": "3.5.0"});
        let others = methods
            .router
            .merge(others)
            .route("/version", get(|| async move { axum::Json(version) }))
            .route("/", by_proxy.clone().fallback(not_offered))
            .route("/health", by_proxy.clone().get(health))
            .route("/readyz", by_proxy.get(check(HealthScope::Writes)))
            .route(
                "/readyz/linearizable_read",
                get(check(HealthScope::LinearizableReads)),
            )
            .route(
                "/readyz/serializable_read",
                get(check(HealthScope::SerializableReads)),
            )
            .route("/livez", get(|| async { "ok\n" }))
            .route("/livez/serializable_read", get(|| async { "ok\n" }))
            .fallback(not_offered);
        EtcdRoutes {
            methods: Arc::new(methods.grpc),
            others,
        }
    }
}

fn is_set(request: &Request, flag: HeaderName) -> bool {
    request.headers().get(flag).is_some_and(|it| it == "true")
}

/// Refuses pages in a browser, which name their origin as no other client does: any page that a
/// user of this machine opens could write keys, though it could not read the answer. Refuses
/// certificates of servers, too: they are for the log.
fn refused_client(request: &Request) -> Option<Response> {
    let caller: Option<&Arc<Caller>> = request.extensions().get();
    let why = if request.headers().contains_key(header::ORIGIN) {
        "pages in a browser are not served; call from a program that sends no `Origin`"
    } else if caller.is_some_and(|caller| !caller.may(Role::Reader)) {
        "a server's certificate is not for clients; issue one with `--role writer`"
    } else {
        return None;
    };
    Some(refuse(request, &Status::permission_denied(why)))
}

/// Durations of the requests of one method.
struct RequestDurations {
    clock: Clock,
    method: &'static str,
    /// Looking it up would take longer than the rest.
    answered: Histogram,
}

impl RequestDurations {
    fn new(front: &Frontend, name: &'static str) -> Self {
        let (_, method) = name.split_once('.').unwrap_or_default();
        Self {
            clock: front.host().clock.clone(),
            method,
            answered: Self::histogram(method, Code::Ok),
        }
    }

    fn histogram(method: &'static str, code: Code) -> Histogram {
        let labels = [("method", method.to_owned()), ("code", format!("{code:?}"))];
        metrics::histogram!("milonga_etcd_request_duration_seconds", &labels)
    }

    /// Counts a request with its duration, and passes its answer on.
    fn record<P>(&self, begun: Moment, answer: Answer<P>) -> Answer<P> {
        let seconds = self.clock.now().since(begun).as_secs_f64();
        match &answer {
            Ok(_) => self.answered.record(seconds),
            Err(error) => Self::histogram(self.method, error.code()).record(seconds),
        }
        answer
    }
}

async fn not_offered(request: Request) -> Response {
    let path = request.uri().path();
    let status = if path.to_ascii_lowercase().ends_with("/authenticate") {
        // Clients with a user name go on without it.
        Status::failed_precondition("etcdserver: authentication is not enabled")
    } else {
        Status::unimplemented(format!("{path} is not offered by Milonga"))
    };
    refuse(&request, &status)
}

/// An error in the form in which the client asks.
fn refuse(request: &Request, status: &Status) -> Response {
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return status.clone().into_http::<Body>();
    }
    failure(status)
}

/// Reads a sequence of JSON objects.
async fn read_json<M: ApiRequest>(
    front: &Frontend,
    body: Body,
) -> Result<(Vec<M>, MemoryShare), Status> {
    let limits = DecodeLimits::new(front.shared.info.limits.operations_max);
    let body = front
        .request_memory()
        .read(body, 2 * limits.message_bytes_max)
        .await;
    let (body, share) = body.map_err(|why| match why {
        BodyError::Busy => EtcdError::TooManyLargeRequests.into(),
        BodyError::TooLarge(_) | BodyError::Incomplete => Status::invalid_argument(why.to_string()),
    })?;
    Ok((json::decode(&body, limits.items_max)?, share))
}

fn json_response<P: ApiResponse>(mut answer: P) -> Response {
    match LargeRange::take_from(&mut answer) {
        Some(large) => json_stream(iter(large.into_json(&answer))),
        None => axum::Json(answer).into_response(),
    }
}

fn json_stream(parts: impl Stream<Item = Vec<u8>> + Send + 'static) -> Response {
    let kind = [(header::CONTENT_TYPE, "application/json")];
    (kind, Body::from_stream(parts.map(Ok::<_, Infallible>))).into_response()
}

/// An answer in a stream.
fn line<P: Serialize>(answer: Result<P, Status>) -> String {
    let value = match answer {
        Ok(answer) => json!({ "result": answer }),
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
    use miniature::{Cluster, Fault};
    use serde_json::Value;

    use super::*;
    use crate::protocol::large_range::PART_BYTES;
    use crate::protocol::{PutRequest, RangeRequest, RangeResponse};
    use crate::service::leases::tests::frontend;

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
        let (mut lines, minute) = (lines.skip(1), Duration::from_secs(60));
        let line = front.host().clock.within(minute, lines.next()).await;
        serde_json::from_slice(&line.unwrap().unwrap().unwrap()).unwrap()
    }

    /// Regression: the status came first, and the watch began after the client's next put.
    #[tokio::test(start_paused = true)]
    async fn a_json_watch_has_every_change_after_its_status() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let (front, other) = (frontend(&cluster).await, frontend(&cluster).await);
        // The watch needs a second attempt to learn its revision.
        let mut lost = Some(Fault::LoseRequest);
        cluster.rule(move |_, _| lost.take());

        let lines = watch(&front).await;
        front.host().clock.sleep(Duration::from_millis(1)).await;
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
            let (key, value) = (
                format!("a{number}").into(),
                vec![number; PART_BYTES / 2].into(),
            );
            let put = PutRequest {
                key,
                value,
                ..PutRequest::default()
            };
            front.clone().put(put).await.unwrap();
        }
        let asked = json!({"key": "YQ==", "range_end": "Yg==", "limit": 7});
        let request: RangeRequest = serde_json::from_value(asked.clone()).unwrap();
        let expected = front.clone().range(request).await.unwrap();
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
        let read = unary::read_message::<RangeResponse>(memory, grpc.into(), DecodeLimits::new(1));
        assert!(read.await.unwrap().0 == expected);
    }

    /// A front end that lost its log a minute ago.
    async fn cut_off() -> Frontend {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        cluster.rule(|_, _| Some(Fault::LoseRequest));
        front.host().clock.sleep(Duration::from_secs(60)).await;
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

    /// ETCD-13. Regression: large puts filled the memory while they waited for the log.
    #[tokio::test(start_paused = true)]
    async fn a_large_put_holds_its_memory_until_it_is_answered() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let _others = front.request_memory().fill(50_000);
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
            front.read(crate::state::keyspace::Keyspace::revision).await,
            Ok(4)
        );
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

        for path in ["/health", "/readyz"] {
            let reason = get(path).await["reason"].to_string();
            assert!(reason.contains("u-01 is full"), "{path}: {reason}");
        }
        for path in ["/health?exclude=NOSPACE", "/readyz/linearizable_read"] {
            assert_eq!(get(path).await["health"], "true", "{path}");
        }
        for path in ["/v3/maintenance/alarm", "/v3/maintenance/status"] {
            let answer = answer(&front, Request::post(path), json!({})).await;
            assert!(answer.to_string().contains("NOSPACE"), "{answer}");
        }
        cluster.full("u-01", false);
        assert_eq!(get("/health").await["health"], "true");
    }
}
