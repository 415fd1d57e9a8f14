//! The routes with which a browser logs in and out.

use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::IntoResponse;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_node::status::ClusterHealth;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::access::ViewerProofs;
use crate::changes::offered_actions;
use crate::context::Console;
use crate::error::ConsoleError;
use crate::sessions::BrowserLogin;

const FORM_BYTES_MAX: usize = 4_096;
const FORM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct LoginForm {
    name: String,
    password: String,
}

/// The answer with which each page begins, and which it polls.
#[derive(Serialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub(crate) enum SessionView {
    LoginRequired {
        /// False if others could read the password on its way.
        accepts_passwords: bool,
    },
    Admitted {
        user: Option<String>,
        can_log_out: bool,
        /// A page loads its data again when this changes.
        users_revision: u64,
        /// `None` for a viewer who may not see the cluster.
        health: Option<ClusterHealth>,
        /// The changes that pages offer.
        changes: Vec<&'static str>,
        /// The reason why the viewer can change nothing, whatever its grants are.
        read_only: Option<String>,
    },
}

pub(crate) async fn describe(
    State(console): State<Console>,
    proofs: ViewerProofs,
) -> Result<Json<SessionView>, ConsoleError> {
    let viewer = match proofs.status_rights(&console).await {
        Err(ConsoleError::LoginRequired) => {
            let accepts_passwords = proofs.peer.may_send_secrets;
            return Ok(Json(SessionView::LoginRequired { accepts_passwords }));
        }
        viewer => viewer?,
    };

    let user = viewer.rights.client().principal.name().map(str::to_owned);
    let admission = console.editor.admit(&viewer.rights.client().principal);
    Ok(Json(SessionView::Admitted {
        changes: admission
            .as_ref()
            .map_or(vec![], |()| offered_actions(&viewer.rights)),
        read_only: admission.err().map(|why| why.to_string()),
        can_log_out: user.is_some() && proofs.secret.is_some(),
        user,
        users_revision: viewer.rights.policy().revision(),
        health: viewer
            .sees_cluster()
            .then(|| console.views.borrow().health()),
    }))
}

pub(crate) async fn log_in(
    State(console): State<Console>,
    proofs: ViewerProofs,
    request: Request,
) -> Result<impl IntoResponse, ConsoleError> {
    if !proofs.peer.may_send_secrets {
        return Err(ConsoleError::PlainSecret);
    }

    let (head, body) = request.into_parts();
    let _permit = UnauthenticatedCalls::of(&head.extensions)
        .enter()
        .ok_or(ConsoleError::Busy)?;
    let body = console
        .clock
        .within(FORM_TIMEOUT, to_bytes(body, FORM_BYTES_MAX))
        .await;
    // The parser's errors could quote the password.
    let LoginForm { name, password } = body
        .ok()
        .and_then(|it| serde_json::from_slice(&it.ok()?).ok())
        .ok_or(ConsoleError::MalformedLogin)?;

    let logins = &console.logins;
    // Read first, so that a change of the password during the check ends the session.
    let policy = logins
        .policy()
        .await
        .map_err(|_| ConsoleError::UsersUnreadable)?;
    let login = BrowserLogin {
        password_set: policy.users().get(&name).map(|it| it.password_set),
        principal: logins
            .check_password(&name, password.as_bytes(), proofs.peer.address)
            .await?,
    };

    UnauthenticatedCalls::of(&head.extensions).note_admission();
    proofs.end_session(&console);
    let secret =
        BASE64_URL_SAFE_NO_PAD.encode([logins.random().id(), logins.random().id()].concat());
    if !console
        .sessions
        .lock()
        .begin(&secret, login, console.clock.now())
    {
        return Err(ConsoleError::Busy);
    }

    Ok((
        [(header::SET_COOKIE, console.cookie.store(&secret))],
        Json(json!({"user": name})),
    ))
}

pub(crate) async fn log_out(
    State(console): State<Console>,
    proofs: ViewerProofs,
) -> impl IntoResponse {
    proofs.end_session(&console);
    (
        [(header::SET_COOKIE, console.cookie.delete())],
        Json(json!({})),
    )
}
