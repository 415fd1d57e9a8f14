//! Checks the login of a call by its headers, before its body is read.
//!
//! - AUTH-26 The body of a call without a login is kept only if its method must answer such calls.
//!   A connection has few of them at a time. Their messages are small, and come in ten seconds.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::HeaderName;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use milonga_frontend_server::login::Logins;
use milonga_frontend_server::request_memory::{BodyError, RequestMemory, SMALL_BYTES};
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_host::{Clock, Moment};
use milonga_objects::limits::Hold;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::limits::DecodeLimits;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::access::{Access, Admission};
use super::backlog::timeout_in;
use super::replica::{Answer, Replica};
use super::streams::{Messages, fail_after};
use crate::state::rules::Requirement;

const UNAUTHENTICATED_TIME_MAX: Duration = Duration::from_secs(10);
/// Even in JSON, this takes none of the memory for large requests.
const UNAUTHENTICATED_BYTES_MAX: usize = SMALL_BYTES / 2;
/// Time for which a refused body is discarded. HTTP/2 closes a connection after many interrupted
/// ones, and a client of HTTP/1.1 would miss that its token has ended.
const DISCARD_MAX: Duration = Duration::from_secs(1);

/// The parts of a front end that every call needs, whatever its method.
pub(super) struct CallContext {
    pub(super) replica: Arc<Replica>,
    pub(super) logins: Arc<Logins>,
    pub(super) memory: RequestMemory,
    pub(super) stopping: CancellationToken,
}

impl CallContext {
    fn limits(&self) -> DecodeLimits {
        DecodeLimits::new(self.replica.request_limits())
    }
}

/// The way in which a method treats clients without a login.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum UnauthenticatedRule {
    RefuseCall,
    /// etcd's client for Go logs in again when a watcher is refused within its stream.
    RefuseMessages,
    Serve,
}

/// A call of which only the headers were read.
pub(super) struct IncomingCall {
    pub(super) access: Access,
    /// True if the client requires a leader.
    pub(super) needs_log: bool,
    /// The time for which the client waits, if it says so.
    pub(super) timeout: Option<Duration>,
    unauthenticated: UnauthenticatedCalls,
    body: Body,
}

/// A call whose body may be read.
pub(super) struct ScreenedCall {
    pub(super) body: Body,
    pub(super) limits: DecodeLimits,
    /// The memory for requests, as far as the client may take it.
    pub(super) memory: RequestMemory,
    pub(super) admission: Admission,
    /// Counts the call for its user. Keep it until the answer begins.
    pub(super) call: Option<Box<Hold>>,
    /// The permit of a call without a login. Keep it until the call ends.
    pub(super) unauthenticated: Option<Box<UnauthenticatedCall>>,
}

/// The permit and the deadline of a call without a login.
pub(super) struct UnauthenticatedCall {
    permit: OwnedSemaphorePermit,
    clock: Clock,
    deadline: Moment,
    refusal: EtcdError,
}

impl IncomingCall {
    /// Takes the body out of `request`. The header `leader_flag` tells if it requires a leader.
    pub(super) fn new(
        context: &CallContext,
        request: &mut Request,
        leader_flag: HeaderName,
    ) -> Self {
        Self {
            access: Access::of(&context.logins, request),
            needs_log: request
                .headers()
                .get(leader_flag)
                .is_some_and(|it| it == "true"),
            timeout: timeout_in(request.headers()),
            unauthenticated: UnauthenticatedCalls::of(request.extensions()),
            body: std::mem::take(request.body_mut()),
        }
    }

    pub(super) async fn screen(
        self,
        context: &CallContext,
        rule: UnauthenticatedRule,
    ) -> Answer<ScreenedCall> {
        let (login, is_served) = if self.needs_log && context.replica.is_cut_off() {
            (Err(EtcdError::LogLost), false)
        } else if rule == UnauthenticatedRule::Serve {
            // A check of health must not wait for the log.
            let known = self.access.admit(&Requirement::Login).now_or_never();
            (
                known.and_then(Result::ok).ok_or(EtcdError::TooManyLogins),
                true,
            )
        } else {
            let login = self.access.admit(&Requirement::Login).await;
            let is_denied = login.as_ref().is_err_and(EtcdError::is_denial);
            (
                login,
                is_denied && rule == UnauthenticatedRule::RefuseMessages,
            )
        };

        let counted = login.and_then(|it| Ok((self.access.begin_call(&it, 0)?, it)));
        match counted {
            Ok((call, admission)) => {
                self.unauthenticated.note_admission();
                Ok(ScreenedCall {
                    body: self.body,
                    limits: context.limits(),
                    memory: context.memory.for_account(self.access.account().cloned()),
                    admission,
                    call: call.map(Box::new),
                    unauthenticated: None,
                })
            }
            Err(refusal) if is_served => self.confine(context, refusal),
            Err(refusal) => {
                Box::pin(self.discard(&context.replica.host().clock)).await;
                Err(refusal)
            }
        }
    }

    fn confine(self, context: &CallContext, refusal: EtcdError) -> Answer<ScreenedCall> {
        let Some(permit) = self.unauthenticated.enter() else {
            return Err(refusal);
        };

        let clock = context.replica.host().clock.clone();
        let deadline = clock.now().plus(UNAUTHENTICATED_TIME_MAX);
        Ok(ScreenedCall {
            body: with_deadline(self.body, clock.clone(), deadline),
            limits: DecodeLimits {
                message_bytes_max: UNAUTHENTICATED_BYTES_MAX,
                ..context.limits()
            },
            memory: context.memory.clone(),
            admission: Admission::default(),
            call: None,
            unauthenticated: Some(Box::new(UnauthenticatedCall {
                permit,
                clock,
                deadline,
                refusal,
            })),
        })
    }

    async fn discard(self, clock: &Clock) {
        if let Some(_permit) = self.unauthenticated.enter() {
            let parts = self.body.into_data_stream();
            let _ = clock
                .within(DISCARD_MAX, parts.try_for_each(|_| async { Ok(()) }))
                .await;
        }
    }
}

impl UnauthenticatedCall {
    /// Ends `answers` with the refusal when the time is up.
    pub(super) fn limit<P: Send + 'static>(self, answers: Messages<P>) -> Messages<P> {
        fail_after(answers, async move {
            self.clock.sleep_until(self.deadline).await;
            drop(self.permit);
            self.refusal
        })
    }
}

fn with_deadline(body: Body, clock: Clock, deadline: Moment) -> Body {
    let parts = stream::try_unfold(
        (body.into_data_stream(), clock),
        move |(mut parts, clock)| async move {
            let part = tokio::select! {
                biased;
                () = clock.sleep_until(deadline) => return Err(BodyError::Incomplete),
                part = parts.next() => part.transpose().or(Err(BodyError::Incomplete))?,
            };
            // A small part would otherwise hold a whole buffer of its connection.
            Ok(part.map(|it| (Bytes::copy_from_slice(&it), (parts, clock))))
        },
    );
    Body::from_stream(parts)
}
