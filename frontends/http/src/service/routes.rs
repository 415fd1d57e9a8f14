//! The paths of the API, and the checks that all requests pass.
//!
//! - AUTH-35 Every route has a rule, which is checked before its handler runs.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::http::{Method, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, on};
use axum::{Extension, Router};
use milonga_client::Log;
use milonga_frontend_server::login::{LoginOptions, Peer, Rights};
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_frontend_server::roles::check_client;
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_objects::users::{Operation, Resource, ResourceKind};
use milonga_store::transaction::Transactor;

use super::access::{ALL_STREAMS, ClientAccess, allows_some_stream};
use super::append::{append, outcome};
use super::context::{ApiState, LogApi};
use super::cursors::{move_cursor, remove_cursor, show_cursor};
use super::follow::follow;
use super::login::{LOGIN_PATH, identify, log_in};
use super::read::{end, read, streams};
use super::txn::transact;
use super::unread_body::discard_unread_body;
use super::usage::usage;
use crate::protocol::DESCRIPTION;
use crate::protocol::error::ApiError;
use crate::protocol::request::first_stream;

const REASON_BYTES_MAX: usize = 1 << 10;

/// The least that the client of a route needs. Handlers check the names in the request.
#[derive(Clone, Copy)]
enum RouteRule {
    /// Nothing.
    Public,
    /// A login, where one is required.
    Admitted,
    /// This right to at least one stream.
    SomeStream(Operation),
    /// This right to all streams.
    AllStreams(Operation),
}

impl RouteRule {
    fn admits(self, rights: &Rights) -> bool {
        match self {
            Self::Public => true,
            Self::Admitted => rights.is_admitted(),
            Self::SomeStream(operation) => allows_some_stream(rights, operation),
            Self::AllStreams(operation) => rights.allows(operation, ALL_STREAMS),
        }
    }

    /// The right that a refused client lacks, for the audit log. The request has `named` a stream.
    fn missing_right(self, named: Option<&str>) -> (Operation, Resource<'_>) {
        let kind = ResourceKind::Stream;
        let stream = named.map_or(Resource::Any(kind), |it| Resource::named(kind, it));
        match self {
            Self::Public | Self::Admitted => (Operation::Describe, stream),
            Self::SomeStream(operation) => (operation, stream),
            Self::AllStreams(operation) => (operation, ALL_STREAMS),
        }
    }
}

pub(super) struct ApiRoute {
    #[cfg(test)]
    pub(super) method: Method,
    pub(super) path: &'static str,
    rule: RouteRule,
    handler: MethodRouter<LogApi>,
}

/// The routes below `/v1` that serve `log`. The bodies of appends count against `memory`.
///
/// Each request needs the `Arc<Peer>` of its connection as an extension.
/// Transactions run on `transactor`, or else on a copy of the default keyspace of their own.
pub fn log_routes(
    log: &Log,
    memory: &RequestMemory,
    logins: LoginOptions,
    transactor: Option<Arc<Transactor>>,
) -> Router {
    let mut api = ApiState::new(log, memory, logins);
    api.transactor = transactor.unwrap_or(api.transactor);
    router(Arc::new(api))
}

pub(super) fn route_table() -> Vec<ApiRoute> {
    use Operation::{Describe, Read, Write};
    use RouteRule::{Admitted, AllStreams, Public, SomeStream};
    let describe = || async { ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION) };
    let cursor = "/v1/log/cursors/{name}";
    vec![
        route(Method::GET, "/v1/openapi.json", Public, describe),
        route(Method::POST, LOGIN_PATH, Admitted, log_in),
        route(Method::POST, "/v1/txn", Admitted, transact),
        route(Method::GET, "/v1/usage", Admitted, usage),
        route(Method::GET, "/v1/log", SomeStream(Read), read),
        route(Method::POST, "/v1/log", SomeStream(Write), append),
        route(Method::GET, "/v1/log/end", SomeStream(Describe), end),
        route(Method::GET, "/v1/log/follow", SomeStream(Read), follow),
        route(
            Method::GET,
            "/v1/log/streams",
            SomeStream(Describe),
            streams,
        ),
        // A resume fills holes at any position in the stamp.
        route(
            Method::GET,
            "/v1/log/appends/{*stamp}",
            AllStreams(Write),
            outcome,
        ),
        route(Method::GET, cursor, SomeStream(Read), show_cursor),
        route(Method::PUT, cursor, SomeStream(Read), move_cursor),
        route(Method::DELETE, cursor, SomeStream(Read), remove_cursor),
    ]
}

fn route<T: 'static>(
    method: Method,
    path: &'static str,
    rule: RouteRule,
    handler: impl Handler<T, LogApi>,
) -> ApiRoute {
    ApiRoute {
        #[cfg(test)]
        method: method.clone(),
        path,
        rule,
        handler: on(method.try_into().expect("it is a standard method"), handler),
    }
}

pub(super) fn router(api: LogApi) -> Router {
    let mut router = Router::new();
    for route in route_table() {
        let check = from_fn_with_state((api.clone(), route.rule), check_rule);
        router = router.route(route.path, route.handler.route_layer(check));
    }

    let discard = from_fn_with_state(api.log.host().clock.clone(), discard_unread_body);
    router
        .route_layer(from_fn(admit))
        .route_layer(discard)
        .with_state(api)
}

async fn check_rule(
    State((api, rule)): State<(LogApi, RouteRule)>,
    Extension(peer): Extension<Arc<Peer>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (mut head, mut body) = request.into_parts();
    if head.uri.path() == LOGIN_PATH {
        // It would pile up unread while the password is checked.
        body = Body::empty();
    }

    let mut call = None;
    if !matches!(rule, RouteRule::Public) {
        let client = identify(&api.logins, &peer, &head).await?;
        api.logins.audit_unknown_user(&client);
        let rights = api.logins.rights(&client).await?;
        let mut access = ClientAccess::new(api, rights);
        let named = first_stream(head.uri.query());
        let (operation, resource) = rule.missing_right(named.as_deref());
        access
            .require(operation, resource, |it| rule.admits(it.rights()))
            .await?;

        call = peer.begin_call(access.rights(), 0)?;
        UnauthenticatedCalls::of(&head.extensions).note_admission();
        head.extensions.insert(access);
    }

    let response = next.run(Request::from_parts(head, body)).await;
    drop(call);
    Ok(response)
}

async fn admit(request: Request, next: Next) -> Result<Response, ApiError> {
    check_client(&request)?;
    Ok(with_reason(next.run(request).await).await)
}

/// Wraps errors of the HTTP library, which are text or empty, in the usual JSON body.
async fn with_reason(response: Response) -> Response {
    let status = response.status();
    let is_refused = status.is_client_error() || status.is_server_error();
    let kind = response.headers().get(header::CONTENT_TYPE);
    if !is_refused || kind.is_some_and(|kind| kind == "application/json") {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let text = to_bytes(body, REASON_BYTES_MAX).await.unwrap_or_default();
    let why = match String::from_utf8_lossy(&text) {
        text if text.is_empty() => status.to_string(),
        text => text.into_owned(),
    };
    let (json, body) = ApiError::Http(status, why).into_response().into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.extend(json.headers);
    Response::from_parts(head, body)
}

#[cfg(test)]
mod tests {
    use axum::http::Version;
    use axum::http::request::Builder;
    use futures_util::stream;
    use milonga_client::Options;
    use milonga_frontend_server::login::CertifiedName;
    use milonga_wire::Role;
    use miniature::{Cluster, Fault};
    use tower::ServiceExt;

    use super::*;

    async fn status_of(cluster: &Cluster, request: Builder) -> u16 {
        status_with_body(cluster, request, Body::from("a record")).await
    }

    async fn status_with_body(cluster: &Cluster, request: Builder, body: Body) -> u16 {
        let (host, caller) = cluster.connect(Role::Trusted);
        let memory = RequestMemory::new(256 << 20, &host.clock);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let mut request = request.body(body).unwrap();
        request
            .extensions_mut()
            .get_or_insert(Arc::new(Peer::LOCAL));
        let response = log_routes(&log, &memory, LoginOptions::default(), None)
            .oneshot(request)
            .await
            .unwrap();
        response.status().as_u16()
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_over_http2_reads_the_body_but_does_not_wait_forever() {
        let cluster = Cluster::new(1, 1, 1, 1);
        let post = || Request::post("/v1/log").version(Version::HTTP_2);
        assert_eq!(status_of(&cluster, post()).await, 200);

        let (read, mut was_read) = tokio::sync::oneshot::channel();
        let endless = Body::from_stream(stream::once(async {
            read.send(()).unwrap();
            std::future::pending::<std::io::Result<String>>().await
        }));
        let refused = post().header(header::ORIGIN, "https://example.com");

        assert_eq!(status_with_body(&cluster, refused, endless).await, 403);
        assert_eq!(was_read.try_recv(), Ok(()));
    }

    /// The servers of the log see only the front end's own certificate.
    #[tokio::test(start_paused = true)]
    async fn a_client_has_the_rights_of_its_certificate_and_a_page_has_none() {
        let cluster = Cluster::new(1, 1, 1, 1);
        for (role, own_stream, request, expected) in [
            (Role::Reader, None, Request::get("/v1/log"), 200),
            (Role::LogUnit, None, Request::get("/v1/log"), 403),
            (Role::Reader, None, Request::post("/v1/log"), 403),
            (
                Role::Writer,
                Some("a"),
                Request::get("/v1/log?stream=a"),
                200,
            ),
            (
                Role::Writer,
                Some("a"),
                Request::get("/v1/log?stream=b"),
                403,
            ),
            (Role::Writer, None, Request::post("/v1/log"), 200),
            (Role::Writer, Some("a"), Request::post("/v1/log"), 403),
            (
                Role::Writer,
                Some("a"),
                Request::post("/v1/log?stream=a"),
                200,
            ),
            (
                Role::Writer,
                Some("a"),
                Request::post("/v1/log?stream=a&stream=b"),
                403,
            ),
        ] {
            let (_, mut caller) = cluster.connect(role);
            caller.streams = own_stream.into_iter().map(str::to_owned).collect();
            let case = format!("{caller:?} {request:?}");
            let peer = Peer {
                certificate: Some(CertifiedName::Member(caller.into())),
                ..Peer::LOCAL
            };
            let status = status_of(&cluster, request.extension(Arc::new(peer))).await;
            assert_eq!(status, expected, "{case}");
        }
        let page = Request::post("/v1/log").header(header::ORIGIN, "https://example.com");
        assert_eq!(status_of(&cluster, page).await, 403);
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_port_ignores_the_authorization_of_a_proxy_while_there_are_no_users() {
        let cluster = Cluster::new(1, 1, 1, 1);
        for proof in ["Bearer x", "Basic YTpi", "Negotiate x"] {
            for may_send_secrets in [true, false] {
                let peer = Arc::new(Peer {
                    may_send_secrets,
                    ..Peer::LOCAL
                });
                let request = Request::get("/v1/log").header(header::AUTHORIZATION, proof);
                assert_eq!(status_of(&cluster, request.extension(peer)).await, 200);
            }
        }
    }

    /// A client repeats an append after 503, so that status must mean that nothing was written.
    #[tokio::test(start_paused = true)]
    async fn an_append_that_may_be_in_the_log_has_another_status_than_one_that_is_not() {
        let cluster = Cluster::new(1, 1, 1, 1);
        cluster.rule(|_, _| Some(Fault::Down));
        assert_eq!(status_of(&cluster, Request::post("/v1/log")).await, 503);

        cluster.heal();
        cluster.rule(|server, _| (server == "u-00").then_some(Fault::LoseReply));
        assert_eq!(status_of(&cluster, Request::post("/v1/log")).await, 504);
    }
}
