//! Health checks, over gRPC and HTTP.

use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, options};
use futures_util::future::join_all;
use milonga_client::SpaceClass;
use milonga_client::control::caretaking::{AppendObstacle, check_appendable};
use milonga_store::keys::error::EtcdError;
use serde_json::json;

use super::access::Access;
use super::quota::Quota;
use super::replica::{Answer, LOST_AFTER, Replica};
use super::routes::not_offered;
use crate::protocol::{EmptyRequest, HealthCheckResponse, ServingStatus};

/// The requests that must work for a health check to pass.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum HealthScope {
    /// Access to this front end's copy, in whatever state: only a restart helps if that hangs.
    Liveness,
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

/// A check of `/readyz` or `/livez`, with its name in paths, parameters and answers.
type NamedCheck = (&'static str, HealthScope);

const LIVENESS: &[NamedCheck] = &[("serializable_read", HealthScope::Liveness)];
/// etcd has no check of writes.
const READINESS: &[NamedCheck] = &[
    ("serializable_read", HealthScope::SerializableReads),
    ("linearizable_read", HealthScope::LinearizableReads),
    ("write", HealthScope::Writes),
];

/// Serves health checks.
pub(super) struct Health {
    replica: Arc<Replica>,
    quota: Arc<Quota>,
}

impl Health {
    pub(super) fn new(replica: &Arc<Replica>, quota: &Arc<Quota>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            quota: Arc::clone(quota),
        })
    }

    /// The paths of the checks over HTTP.
    pub(super) fn routes(self: &Arc<Self>) -> Router {
        let this = self.clone();
        let health = |uri: Uri| async move { this.health(uri.query().unwrap_or_default()).await };
        let this = self.clone();
        // HAProxy checks with `OPTIONS`, by default for `/`.
        let by_proxy = options(move || this.health_of(HealthScope::Writes));
        let probe = |checks: &'static [NamedCheck]| {
            let this = self.clone();
            move |uri: Uri| async move { this.probe(checks, uri.query().unwrap_or_default()).await }
        };

        let mut router = Router::new()
            .route("/", by_proxy.clone().fallback(not_offered))
            .route("/health", by_proxy.clone().get(health))
            .route("/readyz", by_proxy.get(probe(READINESS)))
            .route("/livez", get(probe(LIVENESS)));

        for (root, checks) in [("readyz", READINESS), ("livez", LIVENESS)] {
            for check in checks {
                let path = format!("/{root}/{}", check.0);
                router = router.route(&path, get(probe(std::slice::from_ref(check))));
            }
        }
        router
    }

    /// Answers `/readyz` or `/livez`: a line for each check if one fails, or with `verbose`.
    async fn probe(&self, checks: &[NamedCheck], query: &str) -> Response {
        let parameters = || {
            query
                .split('&')
                .map(|it| it.split_once('=').unwrap_or((it, "")))
        };
        let mut checks = checks.to_vec();
        checks.retain(|(name, _)| !parameters().any(|it| it == ("exclude", *name)));
        let results = join_all(checks.iter().map(|(_, scope)| self.check_scope(*scope))).await;

        let lines = checks
            .iter()
            .zip(&results)
            .map(|((name, _), result)| match result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(error) => format!("[-]{name} failed: {error}\n"),
            });
        let lines = lines.collect::<Vec<_>>().concat();

        if results.iter().any(Result::is_err) {
            (StatusCode::SERVICE_UNAVAILABLE, lines).into_response()
        } else if parameters().any(|(name, _)| name == "verbose") {
            (lines + "ok\n").into_response()
        } else {
            "ok\n".into_response()
        }
    }

    /// The health check of gRPC, whatever service it names.
    pub(super) async fn check_health(
        self: Arc<Self>,
        _: Access,
        _: EmptyRequest,
    ) -> Answer<HealthCheckResponse> {
        self.check_scope(HealthScope::Writes).await?;
        Ok(HealthCheckResponse {
            status: ServingStatus::Serving.into(),
        })
    }

    /// Answers `/health`, with the parameters that etcd knows.
    pub(super) async fn health(self: Arc<Self>, query: &str) -> Response {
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

    async fn health_of(self: Arc<Self>, scope: HealthScope) -> Response {
        let Err(error) = self.check_scope(scope).await else {
            return axum::Json(json!({"health": "true", "reason": ""})).into_response();
        };
        let answer = json!({"health": "false", "reason": error.to_string()});
        (StatusCode::SERVICE_UNAVAILABLE, axum::Json(answer)).into_response()
    }

    async fn check_scope(&self, scope: HealthScope) -> Answer<()> {
        let view = self.replica.view();
        if scope == HealthScope::Liveness {
            return view.read_stale(|_| Ok(()));
        }
        if scope == HealthScope::SerializableReads {
            view.log().check_current().map_err(unhealthy)?;
            return view.read_local(|_| ()).map_err(unhealthy);
        }

        let read = self.replica.read(|keyspace| keyspace.check_revision(0));
        let read = self.replica.host().clock.within(LOST_AFTER, read).await;
        read.map_err(|_| EtcdError::LogLost)???;
        if self.replica.has_loss_alarm().await? {
            return Err(unhealthy("ALARM CORRUPT"));
        }
        if scope == HealthScope::LinearizableReads {
            return Ok(());
        }

        match self.check_writable().await {
            Err(AppendObstacle::DiskFull(_)) if scope == HealthScope::WritesGivenSpace => Ok(()),
            Err(obstacle) => Err(unhealthy(obstacle)),
            Ok(()) if scope == HealthScope::Puts && self.quota.has_alarm() => {
                Err(unhealthy("ALARM NOSPACE"))
            }
            Ok(()) => Ok(()),
        }
    }

    /// A disk that refuses only bulk writers is no obstacle.
    async fn check_writable(&self) -> Result<(), AppendObstacle> {
        check_appendable(&self.replica.view().log().with_space(SpaceClass::Essential)).await
    }

    /// True if the quota is exceeded or a disk is full: etcd's alarm `NOSPACE`. Fails if writes
    /// fail for another reason, which is how `etcdctl endpoint health` learns of that.
    pub(super) async fn lacks_space(&self) -> Answer<bool> {
        match self.check_writable().await {
            Ok(()) => Ok(self.quota.has_alarm()),
            Err(AppendObstacle::DiskFull(_)) => Ok(true),
            Err(obstacle) => Err(unhealthy(obstacle)),
        }
    }
}

fn unhealthy(why: impl ToString) -> EtcdError {
    EtcdError::Unavailable(why.to_string())
}

#[cfg(test)]
mod tests {
    use miniature::{Cluster, Fault};

    use super::*;
    use crate::service::access::Access::Full;
    use crate::service::testing::frontend;

    /// A read takes up to two deadlines to fail.
    #[tokio::test(start_paused = true)]
    async fn a_health_check_fails_soon_without_the_log() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        assert!(
            front
                .health
                .clone()
                .check_health(Full, EmptyRequest {})
                .await
                .is_ok()
        );
        cluster.rule(|_, _| Some(Fault::LoseRequest));

        assert_eq!(
            front
                .health
                .clone()
                .check_health(Full, EmptyRequest {})
                .await,
            Err(EtcdError::LogLost)
        );
    }
}
