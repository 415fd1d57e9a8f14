//! The paths of the console, each with its rule (CONSOLE-3).

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::Response;
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use milonga_explorer::Explorer;
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;

use crate::access::{AccessRule, ViewerProofs};
use crate::backup::BackupView;
use crate::context::Console;
use crate::data::explore;
use crate::error::ConsoleError;
use crate::{assets, browser, changes, cluster, login};

const LOGIN_PATH: &str = "/api/login";
/// Time until an answer begins.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn route_table() -> Vec<(&'static str, AccessRule, MethodRouter<Console>)> {
    use AccessRule::{Cluster, Data, Login, Public};
    let mut table = vec![
        ("/livez", Public, get(|| async { "alive\n" })),
        ("/api/session", Login, get(login::describe)),
        (LOGIN_PATH, Login, post(login::log_in)),
        ("/api/logout", Login, post(login::log_out)),
        ("/status.json", Cluster, get(cluster::status)),
        ("/events", Cluster, get(cluster::events)),
        ("/api/samples", Cluster, get(cluster::samples)),
        ("/api/backup", Cluster, get(describe_backup)),
        ("/api/timeline", Data, explore(Explorer::timeline)),
        ("/api/position", Data, explore(Explorer::position)),
        ("/api/namespaces", Data, explore(Explorer::namespaces)),
        ("/api/topics", Data, explore(Explorer::topics)),
        ("/api/topic", Data, explore(Explorer::topic)),
        ("/api/records", Data, explore(Explorer::records)),
        ("/api/groups", Data, explore(Explorer::groups)),
        ("/api/group", Data, explore(Explorer::group)),
        ("/api/keyspaces", Data, explore(Explorer::keyspaces)),
        ("/api/keys", Data, explore(Explorer::keys)),
        ("/api/folders", Data, explore(Explorer::folders)),
        ("/api/key", Data, explore(Explorer::key)),
        ("/api/leases", Data, explore(Explorer::leases)),
        ("/api/lease", Data, explore(Explorer::lease)),
        ("/api/locks", Data, explore(Explorer::locks)),
        ("/api/streams", Data, explore(Explorer::streams)),
        ("/api/users", Data, explore(Explorer::users)),
        ("/api/change", Data, post(changes::change)),
    ];
    table.extend(assets::FILES.iter().map(|&(path, text)| {
        let file = ([(header::CONTENT_TYPE, assets::media_type(path))], text);
        (path, Public, get(file))
    }));
    table
}

pub(crate) fn router(console: &Console) -> Router {
    let mut router = Router::new();
    for (path, rule, handler) in route_table() {
        let guard =
            move |console, proofs, request, next| guard(rule, console, proofs, request, next);
        router = router.route(
            path,
            handler.layer(from_fn_with_state(console.clone(), guard)),
        );
    }
    router
        .fallback(|| async { ConsoleError::NoPath })
        .layer(map_response(|mut response: Response| async {
            browser::protect(response.headers_mut());
            response
        }))
        .with_state(console.clone())
}

/// Applies `rule`. The handler finds the viewer's rights among the request's extensions.
async fn guard(
    rule: AccessRule,
    State(console): State<Console>,
    proofs: ViewerProofs,
    mut request: Request,
    next: Next,
) -> Result<Response, ConsoleError> {
    if rule == AccessRule::Public {
        return Ok(next.run(request).await);
    }
    if browser::is_cross_origin(request.headers(), request.uri()) {
        return Err(ConsoleError::CrossOrigin);
    }

    let permits = if request.uri().path() == LOGIN_PATH {
        &console.login_permits
    } else {
        &console.permits
    };
    let permit = permits
        .lock()
        .enter(proofs.peer.address)
        .ok_or(ConsoleError::Busy)?;

    let extensions = request.extensions_mut();
    extensions.insert(permit.clone());
    match rule {
        AccessRule::Public | AccessRule::Login => {}
        AccessRule::Cluster => drop(extensions.insert(proofs.cluster_rights(&console).await?)),
        AccessRule::Data => drop(extensions.insert(proofs.data_rights(&console).await?)),
    }
    if rule != AccessRule::Login {
        UnauthenticatedCalls::of(extensions).note_admission();
    }

    let answered = console.clock.within(REQUEST_TIMEOUT, next.run(request));
    answered.await.map_err(|_| ConsoleError::Timeout)
}

async fn describe_backup(State(console): State<Console>) -> Json<BackupView> {
    Json(match &console.backup {
        Some(reader) => reader.view(&console.clock).await,
        None => BackupView::Unknown,
    })
}
