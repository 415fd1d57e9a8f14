//! Errors of the API, with their statuses and JSON bodies. Pure.
//!
//! Clients act on the status: after 503 they retry, and after 504 the outcome is unknown.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use milonga_client::{AppendError, Unavailable};
use milonga_frontend_server::entries::{ReservedStream, StartPositionError};
use milonga_frontend_server::login::LoginError;
use milonga_frontend_server::refusal::RefusalClass;
use milonga_frontend_server::request_memory::BodyError;
use milonga_frontend_server::roles::RefusedClient;
use milonga_frontend_server::write_rates::RateExceeded;
use milonga_objects::cursors::Cursor;
use milonga_objects::limits::{LimitError, PoolError};
use milonga_objects::{DecideError, PlayError, UpdateError};
use milonga_store::{EtcdError, StoreError};
use milonga_wire::{Position, Refusal, ServerName};
use serde_json::{Value, json};

use super::request::RequestError;

pub(crate) type Answer = Result<Json<Value>, ApiError>;

/// A refused request, or one that failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The HTTP library refused the request, with this status and text.
    #[error("{1}")]
    Http(StatusCode, String),
    #[error("there is no such path; see /v1/openapi.json")]
    NoPath,
    #[error(transparent)]
    Client(#[from] RefusedClient),
    #[error(
        "the certificate of {0} does not permit this; it needs a client's role, the writer role for changes, and access to the stream"
    )]
    CertificateDenied(ServerName),
    #[error("the user may not do this, or the stream is reserved; see `milonga user grant`")]
    Denied,
    #[error("this needs a login; send a user's password with `Authorization: Basic`")]
    LoginRequired,
    #[error(
        "passwords and tokens from other machines need TLS, or a front end with --plaintext-passwords"
    )]
    PlainSecret,
    #[error("too many passwords of this connection are being checked; try again, or use a token")]
    TooManyLogins,
    #[error(transparent)]
    Login(#[from] Box<LoginError>),
    #[error(transparent)]
    Reserved(#[from] ReservedStream),
    #[error("{}", explain(.0))]
    Log(#[from] Unavailable),
    /// An append of this number of records failed. The body has the position of each, if any.
    #[error("{}", explain_append(.0))]
    Append(Box<AppendError>, usize),
    #[error(
        "no log unit can read position {0}; retry after `milonga cluster repair`, or `milonga cluster declare-lost`"
    )]
    Unreadable(Position),
    #[error("there is no cursor of that name")]
    NoCursor,
    /// The body has the cursor that was found.
    #[error("the cursor has another version")]
    CursorMoved(Option<Cursor>),
    #[error(transparent)]
    CursorPosition(#[from] StartPositionError),
    #[error(transparent)]
    Replay(#[from] PlayError),
    #[error(transparent)]
    CursorWrite(#[from] Box<DecideError>),
    #[error("{}", explain_transaction(.0))]
    Transaction(#[from] Box<StoreError>),
    #[error(transparent)]
    Rate(#[from] RateExceeded),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(
        "the stream's name cannot be registered, so its bytes would count for no user; use a name of at most 255 bytes, try again, or ask an admin for a grant on exactly this name"
    )]
    UnnamedStream,
}

impl ApiError {
    fn status(&self) -> StatusCode {
        match self {
            Self::Request(RequestError::TooManyLines(_)) | Self::Body(BodyError::TooLarge(_)) => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            Self::Request(RequestError::Stamp(_) | RequestError::StampTooLarge)
            | Self::NoPath
            | Self::NoCursor => StatusCode::NOT_FOUND,
            Self::Request(_) | Self::Body(BodyError::Incomplete) => StatusCode::BAD_REQUEST,
            Self::Http(status, _) => *status,
            Self::LoginRequired => StatusCode::UNAUTHORIZED,
            Self::Limit(refusal) => status_of_limit(refusal),
            Self::TooManyLogins
            | Self::Rate(_)
            | Self::Pool(_)
            | Self::Body(BodyError::Limit(_)) => StatusCode::TOO_MANY_REQUESTS,
            Self::Login(error) => match &**error {
                LoginError::Invalid => StatusCode::UNAUTHORIZED,
                LoginError::Throttled => StatusCode::TOO_MANY_REQUESTS,
                LoginError::Unreadable(error) => status_of_replay(error),
                LoginError::Unsaved(_) => StatusCode::SERVICE_UNAVAILABLE,
            },
            Self::Client(_)
            | Self::CertificateDenied(_)
            | Self::Denied
            | Self::PlainSecret
            | Self::Reserved(_) => StatusCode::FORBIDDEN,
            Self::Body(BodyError::Busy) | Self::Unreadable(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::UnnamedStream
            | Self::CursorMoved(_)
            | Self::CursorPosition(StartPositionError::BeyondEnd { .. }) => StatusCode::CONFLICT,
            Self::Log(why) | Self::CursorPosition(StartPositionError::Unavailable(why)) => {
                status_of(why)
            }
            Self::Append(error, _) => match &**error {
                AppendError::NotAppended { why } | AppendError::Partly { why, .. } => {
                    status_of(why)
                }
                AppendError::Unknown { .. } => StatusCode::GATEWAY_TIMEOUT,
            },
            Self::Replay(error) => status_of_replay(error),
            Self::CursorWrite(error) => status_of_update(error),
            Self::Transaction(error) => status_of_transaction(error),
        }
    }

    pub(crate) fn body(&self) -> Value {
        let mut body = json!({"error": self.to_string()});
        if let Self::CursorMoved(found) = self {
            body["found"] = found.map_or(Value::Null, cursor_json);
        }
        if let Self::Append(error, count) = self {
            let (positions, stamp) = match &**error {
                AppendError::NotAppended { .. } => (vec![Value::Null; *count].into(), None),
                AppendError::Partly { positions, .. } => (json!(positions), None),
                AppendError::Unknown {
                    positions, saved, ..
                } => (json!(positions), Some(saved.to_string())),
            };
            body["positions"] = positions;
            body["stamp"] = json!(stamp);
        }
        body
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.status();
        let challenge = (status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, r#"Basic realm="milonga""#)]);
        (status, challenge, Json(self.body())).into_response()
    }
}

/// A cursor, alike in answers and in conflicts.
pub(crate) fn cursor_json(cursor: Cursor) -> Value {
    json!({"position": cursor.position, "version": cursor.version})
}

/// After 507 the user has to delete something, and after 429 a later attempt may succeed.
fn status_of_limit(refusal: &LimitError) -> StatusCode {
    if refusal.limit.is_per_front_end() {
        StatusCode::TOO_MANY_REQUESTS
    } else {
        StatusCode::INSUFFICIENT_STORAGE
    }
}

fn status_of(why: &Unavailable) -> StatusCode {
    match why {
        Unavailable::Deadline(..)
        | Unavailable::Archive(_)
        | Unavailable::HandedOver(_)
        | Unavailable::Inconsistent(_) => StatusCode::SERVICE_UNAVAILABLE,
        Unavailable::Refused(_, Refusal::DiskFull) => StatusCode::INSUFFICIENT_STORAGE,
        Unavailable::Refused(_, refusal) => match RefusalClass::of(refusal) {
            RefusalClass::Temporary => StatusCode::SERVICE_UNAVAILABLE,
            RefusalClass::Conflict => StatusCode::CONFLICT,
            RefusalClass::Permanent => StatusCode::BAD_REQUEST,
        },
        Unavailable::Protocol { .. } => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn status_of_replay(error: &PlayError) -> StatusCode {
    match error {
        PlayError::Unavailable(why) => status_of(why),
        PlayError::Undecided { .. } => StatusCode::SERVICE_UNAVAILABLE,
        PlayError::Trimmed { .. }
        | PlayError::Operation { .. }
        | PlayError::Withheld(_)
        | PlayError::Removed
        | PlayError::Unopened { .. }
        | PlayError::ValueTrimmed { .. }
        | PlayError::InLog { .. }
        | PlayError::ValuesTooLarge { .. } => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn status_of_update(error: &DecideError) -> StatusCode {
    match error {
        DecideError::Update(UpdateError::NotAppended(why)) => status_of(why),
        DecideError::Update(UpdateError::TableFull { .. }) => StatusCode::INSUFFICIENT_STORAGE,
        DecideError::Update(UpdateError::Removed) => StatusCode::NOT_FOUND,
        DecideError::Update(UpdateError::TooLarge { .. } | UpdateError::TooMany { .. }) => {
            StatusCode::BAD_REQUEST
        }
        DecideError::Update(UpdateError::Unknown { .. } | UpdateError::Unresolved(_))
        | DecideError::Undecided { .. } => StatusCode::GATEWAY_TIMEOUT,
    }
}

fn status_of_transaction(error: &StoreError) -> StatusCode {
    match error {
        StoreError::Denied(_) | StoreError::Keys(EtcdError::PermissionDenied) => {
            StatusCode::FORBIDDEN
        }
        StoreError::UnknownTopic(_) | StoreError::Keys(EtcdError::LeaseNotFound) => {
            StatusCode::NOT_FOUND
        }
        StoreError::Keys(EtcdError::RequestTooLarge | EtcdError::AnswerTooLarge { .. }) => {
            StatusCode::PAYLOAD_TOO_LARGE
        }
        StoreError::Keys(EtcdError::NoSpace) => StatusCode::INSUFFICIENT_STORAGE,
        StoreError::Keys(EtcdError::Importing | EtcdError::Corrupt)
        | StoreError::Unavailable(_)
        | StoreError::Open(_) => StatusCode::SERVICE_UNAVAILABLE,
        StoreError::Invalid(_) | StoreError::Keys(_) => StatusCode::BAD_REQUEST,
        StoreError::ReusedKey | StoreError::OtherRevision(_) => StatusCode::CONFLICT,
        StoreError::OverLimit(refusal) => status_of_limit(refusal),
        StoreError::Write(error) => status_of_update(error),
        StoreError::UnderReplicated(_) => StatusCode::GATEWAY_TIMEOUT,
    }
}

fn explain_transaction(error: &StoreError) -> String {
    if error.is_unknown() {
        return StoreError::UNKNOWN_ADVICE.to_owned();
    }
    error.to_string()
}

/// The reason, and the client's next step.
fn explain(why: &Unavailable) -> String {
    let hint = match status_of(why) {
        _ if matches!(
            why,
            Unavailable::HandedOver(_) | Unavailable::Inconsistent(_)
        ) =>
        {
            ""
        }
        StatusCode::SERVICE_UNAVAILABLE => "; try again, or run `milonga cluster status`",
        StatusCode::INTERNAL_SERVER_ERROR => "; stop writing and run `milonga cluster status`",
        _ => "",
    };
    format!("{why}{hint}")
}

fn explain_append(error: &AppendError) -> String {
    match error {
        AppendError::NotAppended { why } => format!("not appended: {}", explain(why)),
        AppendError::Partly { positions, why } => {
            let appended = positions.iter().flatten().count();
            format!(
                "{appended} of {} records were appended: {}",
                positions.len(),
                explain(why)
            )
        }
        AppendError::Unknown { saved, why, .. } => format!(
            "the outcome is unknown ({why}); `GET /v1/log/appends/{saved}` resolves the records in doubt; then resend all that still have no position"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After 400 a correct client would drop its order.
    #[test]
    fn a_transaction_at_a_full_disk_gets_the_status_for_lack_of_space() {
        let full = Unavailable::Refused("unit-1".to_owned(), Refusal::DiskFull);
        let error = StoreError::Write(DecideError::Update(UpdateError::NotAppended(full)));

        assert_eq!(
            status_of_transaction(&error),
            StatusCode::INSUFFICIENT_STORAGE
        );
    }
}
