//! Health checks, over gRPC and HTTP.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use milonga_client::control::{AppendObstacle, check_appendable};
use serde_json::json;

use crate::protocol::error::EtcdError;
use crate::protocol::{EmptyRequest, HealthCheckResponse, ServingStatus};
use crate::service::frontend::{Answer, Frontend, LOST_AFTER};

/// The requests that must work for a health check to pass.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum HealthScope {
    /// Reads of this front end's copy, which need no log.
    SerializableReads,
    LinearizableReads,
    /// Writes too, unless only space is missing.
    WritesGivenSpace,
    /// Writes too, but for the quota: clients must get through to delete and compact.
    Writes,
    /// Puts too, which the quota may refuse.
    Puts,
}

impl Frontend {
    /// The health check of gRPC, whatever service it names.
    pub(crate) async fn check_health(self, _: EmptyRequest) -> Answer<HealthCheckResponse> {
        self.check_scope(HealthScope::Writes).await?;
        Ok(HealthCheckResponse {
            status: ServingStatus::Serving.into(),
        })
    }

    /// Answers `/health`, with the parameters that etcd knows.
    pub(crate) async fn health(self, query: &str) -> Response {
        let has = |parameter| query.split('&').any(|it| it == parameter);
        let scope = if has("serializable=true") {
            HealthScope::SerializableReads
        } else if has("exclude=NOSPACE") {
            HealthScope::WritesGivenSpace
        } else {
            HealthScope::Puts
        };
        self.health_of(scope).await
    }

    pub(crate) async fn health_of(self, scope: HealthScope) -> Response {
        let Err(error) = self.check_scope(scope).await else {
            return axum::Json(json!({"health": "true", "reason": ""})).into_response();
        };
        let answer = json!({"health": "false", "reason": error.to_string()});
        (StatusCode::SERVICE_UNAVAILABLE, axum::Json(answer)).into_response()
    }

    async fn check_scope(&self, scope: HealthScope) -> Answer<()> {
        let view = &self.shared.view;
        if scope == HealthScope::SerializableReads {
            view.log().check_current().map_err(unhealthy)?;
            return view.read_local(|_| ()).map_err(unhealthy);
        }
        let read = self.read(|keyspace| keyspace.check_revision(0));
        let read = self.host().clock.within(LOST_AFTER, read).await;
        read.map_err(|_| EtcdError::LogLost)???;
        if scope == HealthScope::LinearizableReads {
            return Ok(());
        }
        match check_appendable(view.log()).await {
            Err(AppendObstacle::DiskFull(_)) if scope == HealthScope::WritesGivenSpace => Ok(()),
            Err(obstacle) => Err(unhealthy(obstacle)),
            Ok(()) if scope == HealthScope::Puts && self.has_alarm() => {
                Err(unhealthy("ALARM NOSPACE"))
            }
            Ok(()) => Ok(()),
        }
    }

    /// True if the quota is exceeded or a disk is full: etcd's alarm `NOSPACE`. Fails if writes
    /// fail for another reason, which is how `etcdctl endpoint health` learns of that.
    pub(crate) async fn lacks_space(&self) -> Answer<bool> {
        match check_appendable(self.shared.view.log()).await {
            Ok(()) => Ok(self.has_alarm()),
            Err(AppendObstacle::DiskFull(_)) => Ok(true),
            Err(obstacle) => Err(unhealthy(obstacle)),
        }
    }
}

fn unhealthy(why: impl ToString) -> EtcdError {
    EtcdError::Unavailable(why.to_string())
}
