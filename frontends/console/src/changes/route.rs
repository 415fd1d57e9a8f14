//! The route for all changes.

use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::{Extension, Json};
use milonga_frontend_server::login::{Client, Rights};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::error::ChangeError;
use super::request::ChangeRequest;
use crate::access::ViewerProofs;
use crate::browser::is_json;
use crate::context::Console;
use crate::error::ConsoleError;

const BODY_BYTES_MAX: usize = 2 << 20;
/// Both end before the timeout of all requests, whose advice is to try again.
const BODY_TIMEOUT: Duration = Duration::from_secs(8);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn change(
    State(console): State<Console>,
    Extension(rights): Extension<Rights>,
    proofs: ViewerProofs,
    request: Request,
) -> Result<Json<Value>, ConsoleError> {
    let client = rights.client().clone();
    if let Err(why) = console.editor.admit(&client.principal) {
        audit(
            &console,
            &client,
            "change data".to_owned(),
            Some(why.to_string()),
        );
        return Err(why.into());
    }

    let pending = console.editor.pending.clone().try_acquire_owned();
    let pending = pending.map_err(|_| ConsoleError::Busy)?;
    let request = read_request(&console, request).await?;

    // In a task, since a browser that leaves ends this call (CONSOLE-6).
    let (sender, outcome) = oneshot::channel();
    let shared = console.clone();
    console.editor.log.host().tasks.spawn(async move {
        let _pending = pending;
        let does = request.describe();
        let outcome = apply_in_turn(&shared, &proofs, request).await;
        audit(
            &shared,
            &client,
            does,
            outcome.as_ref().err().map(ToString::to_string),
        );
        let _ = sender.send(outcome);
    });

    match console.clock.within(CHANGE_TIMEOUT, outcome).await {
        Ok(Ok(outcome)) => outcome.map(|()| Json(json!({}))),
        Ok(Err(_)) | Err(_) => Err(ChangeError::Unknown.into()),
    }
}

async fn read_request(console: &Console, request: Request) -> Result<ChangeRequest, ChangeError> {
    let invalid = |why: &str| ChangeError::Invalid(why.to_owned());
    if !is_json(request.headers()) {
        return Err(invalid("expected the content type `application/json`"));
    }

    let body = to_bytes(request.into_body(), BODY_BYTES_MAX);
    let Ok(Ok(body)) = console.clock.within(BODY_TIMEOUT, body).await else {
        return Err(invalid(
            "the request exceeds 2 MiB, or came too slowly; use a command",
        ));
    };
    serde_json::from_slice(&body).map_err(|why| {
        invalid(&format!(
            "the request is malformed: {:.300}",
            why.to_string()
        ))
    })
}

/// The viewer decides how long its body takes, so its rights are read again (CONSOLE-5).
async fn apply_in_turn(
    console: &Console,
    proofs: &ViewerProofs,
    request: ChangeRequest,
) -> Result<(), ConsoleError> {
    let _turn = console.editor.turn.lock().await;
    let rights = proofs.data_rights(console).await?;
    // A session that has ended may leave an anonymous viewer.
    console.editor.admit(&rights.client().principal)?;

    Ok(console.editor.apply(request, &rights).await?)
}

fn audit(console: &Console, client: &Client, does: String, refused: Option<String>) {
    let Client {
        principal, address, ..
    } = client;
    console
        .logins
        .audit(principal.name(), *address, does, refused);
}
