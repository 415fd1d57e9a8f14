//! The errors of the API, with their statuses and codes. Pure.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use milonga_explorer::ExploreError;
use milonga_frontend_server::login::LoginError;
use serde_json::json;

use crate::changes::ChangeError;

/// The reason why a request has no answer. Only [`ChangeError`] may follow a change of the log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConsoleError {
    #[error("a login is required")]
    LoginRequired,
    #[error("the user name or the password is wrong")]
    WrongPassword,
    #[error("too many logins from this address have failed; try again later")]
    Throttled,
    #[error("expected a JSON object with `name` and `password`")]
    MalformedLogin,
    #[error("passwords from other machines need TLS, or the flag --plaintext-passwords")]
    PlainSecret,
    #[error("pages of other sites are not served")]
    CrossOrigin,
    #[error("this needs the role `root`, or the right to describe the cluster")]
    ClusterDenied,
    #[error("the log cannot be read now; `milonga cluster status` tells why")]
    UsersUnreadable,
    #[error("the console is at its limit of viewers or requests; try again")]
    Busy,
    #[error("the query took too long; try again")]
    Timeout,
    #[error("the query is malformed: {0}")]
    MalformedQuery(#[from] serde_urlencoded::de::Error),
    #[error("there is no such path; the console is at /")]
    NoPath,
    #[error(transparent)]
    Explore(#[from] ExploreError),
    #[error(transparent)]
    Change(#[from] ChangeError),
}

impl From<LoginError> for ConsoleError {
    fn from(error: LoginError) -> Self {
        match error {
            LoginError::Invalid => Self::WrongPassword,
            LoginError::Throttled => Self::Throttled,
            LoginError::Unreadable(_) | LoginError::Unsaved(_) => Self::UsersUnreadable,
        }
    }
}

impl IntoResponse for ConsoleError {
    fn into_response(self) -> Response {
        use ExploreError::{
            BadQuery, Busy, Forbidden, NotFound, RecordTrimmed, Trimmed, Unavailable,
        };
        let (status, code) = match &self {
            Self::LoginRequired => (StatusCode::UNAUTHORIZED, "login-required"),
            Self::WrongPassword => (StatusCode::UNAUTHORIZED, "wrong-password"),
            Self::Throttled => (StatusCode::TOO_MANY_REQUESTS, "throttled"),
            Self::MalformedLogin | Self::MalformedQuery(_) | Self::Explore(BadQuery(_)) => {
                (StatusCode::BAD_REQUEST, "malformed")
            }
            Self::PlainSecret
            | Self::CrossOrigin
            | Self::ClusterDenied
            | Self::Explore(Forbidden) => (StatusCode::FORBIDDEN, "denied"),
            Self::NoPath | Self::Explore(NotFound(_)) => (StatusCode::NOT_FOUND, "not-found"),
            Self::Explore(Trimmed { .. } | RecordTrimmed { .. }) => (StatusCode::GONE, "trimmed"),
            Self::Busy | Self::Explore(Busy) => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            Self::UsersUnreadable | Self::Timeout | Self::Explore(Unavailable(_)) => {
                (StatusCode::SERVICE_UNAVAILABLE, "unavailable")
            }
            Self::Change(error) => error.status_and_code(),
        };

        let mut body = json!({"code": code, "error": self.to_string()});
        if let Self::Explore(Trimmed { oldest }) = self {
            body["oldest"] = oldest.into();
        }
        (status, Json(body)).into_response()
    }
}
