//! Streams of messages to and from clients, and the events that end them.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::stream::{BoxStream, StreamExt, poll_fn, unfold};
use milonga_host::Host;
use milonga_store::keys::error::EtcdError;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::replica::{PAUSE, Replica};
use crate::protocol::error::GrpcError;

/// Messages to or from a client.
pub(super) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Answers with what a task sends, and with the error that it ends with.
pub(super) fn answer_from<P: Send + 'static, F>(
    host: &Host,
    waiting_max: usize,
    task: impl FnOnce(mpsc::Sender<Result<P, Status>>) -> F,
) -> Messages<P>
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (to, mut answers) = mpsc::channel(waiting_max);
    let task = task(to.clone());
    host.tasks.spawn(async move {
        if let Err(status) = task.await {
            // The client may have gone.
            let _ = to.send(Err(status)).await;
        }
    });
    poll_fn(move |cx| answers.poll_recv(cx)).boxed()
}

/// Ends `answers` with an error once this front end has lost the log, so that the client goes
/// to another one.
pub(super) fn while_synced<P: Send + 'static>(
    replica: Arc<Replica>,
    answers: Messages<P>,
) -> Messages<P> {
    let lost = async move {
        let clock = replica.host().clock.clone();
        while !replica.is_cut_off() {
            clock.sleep(PAUSE).await;
        }
        EtcdError::LogLost
    };
    fail_after(answers, lost)
}

/// Ends `answers` with an error once the cluster has handed over. Unlike an outage, this ends
/// the streams of all clients: a silent watch would claim that nothing changes.
pub(super) fn until_handed_over<P: Send + 'static>(
    replica: Arc<Replica>,
    answers: Messages<P>,
) -> Messages<P> {
    fail_after(answers, async move { replica.handed_over().await })
}

/// Ends `answers` with an error once this front end shuts down.
pub(super) fn until_stopping<P: Send + 'static>(
    stopping: &CancellationToken,
    answers: Messages<P>,
) -> Messages<P> {
    // Streams that shared a token would share its lock.
    let stopping = stopping.child_token().cancelled_owned();
    fail_after(answers, stopping.map(|()| EtcdError::Stopping))
}

/// Ends `answers` with the error of `event`, once that has happened.
pub(super) fn fail_after<P: Send + 'static>(
    answers: Messages<P>,
    event: impl Future<Output = EtcdError> + Send + 'static,
) -> Messages<P> {
    let answers = answers.take_until(Box::pin(event));
    let guarded = unfold(Some(answers), |answers| async move {
        let mut answers = answers?;
        if let Some(answer) = answers.next().await {
            return Some((answer, Some(answers)));
        }
        Some((Err(answers.take_result()?.into_status()), None))
    });
    guarded.boxed()
}
