//! The paths of the API, and the checks that all requests pass.

use axum::Router;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use milonga_client::Log;
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_frontend_server::roles::check_client;

use super::append::{append, outcome};
use super::context::LogApi;
use super::cursors::{move_cursor, remove_cursor, show_cursor};
use super::follow::follow;
use super::read::{end, read, streams};
use crate::protocol::DESCRIPTION;
use crate::protocol::error::ApiError;

const REASON_BYTES_MAX: usize = 1 << 10;

/// The routes below `/v1` that serve `log`. The bodies of appends count against `memory`.
///
/// A listener that knows a client's certificate adds it to each request as an `Arc<Caller>`.
/// Without it, a client may do what `log` may.
pub fn log_routes(log: &Log, memory: &RequestMemory) -> Router {
    let description = ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION);
    let cursor = get(show_cursor).put(move_cursor).delete(remove_cursor);
    Router::new()
        .route("/v1/log", get(read).post(append))
        .route("/v1/log/end", get(end))
        .route("/v1/log/follow", get(follow))
        .route("/v1/log/streams", get(streams))
        .route("/v1/log/appends/{*stamp}", get(outcome))
        .route("/v1/log/cursors/{name}", cursor)
        .route("/v1/openapi.json", get(move || async move { description }))
        .route_layer(from_fn(admit))
        .with_state(LogApi::new(log, memory))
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
    use std::sync::Arc;

    use axum::body::Body;
    use axum::http::request::Builder;
    use milonga_client::Options;
    use milonga_wire::Role;
    use miniature::{Cluster, Fault};
    use tower::ServiceExt;

    use super::*;

    async fn status_of(cluster: &Cluster, request: Builder) -> u16 {
        let (host, caller) = cluster.connect(Role::Writer);
        let memory = RequestMemory::new(&host.clock);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let request = request.body(Body::from("a record")).unwrap();
        let response = log_routes(&log, &memory).oneshot(request).await.unwrap();
        response.status().as_u16()
    }

    /// The servers of the log see only the front end's own certificate.
    #[tokio::test(start_paused = true)]
    async fn a_client_has_the_rights_of_its_certificate_and_a_page_has_none() {
        let cluster = Cluster::new(1, 1, 1, 1);
        for (role, own_stream, request, expected) in [
            (Role::Reader, None, Request::get("/v1/log"), 200),
            (Role::LogUnit, None, Request::get("/v1/log"), 403),
            (Role::Reader, None, Request::post("/v1/log"), 403),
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
            let status = status_of(&cluster, request.extension(Arc::new(caller))).await;
            assert_eq!(status, expected, "{case}");
        }
        let page = Request::post("/v1/log").header(header::ORIGIN, "https://example.com");
        assert_eq!(status_of(&cluster, page).await, 403);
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
