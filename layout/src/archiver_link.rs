//! The link between a layout server and the archiver beside it, which runs on another thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::sync::{Mutex, watch};
use milonga_host::{Moment, Responder};
use milonga_wire::{
    ArchiveQuery, ArchiveSettings, ArchiverRequest, ArchiverStatus, Identity, Layout, Refusal,
};
use tokio::sync::{Notify, mpsc};

/// The age from which a status counts as absent. An archiver renews its own each second, so its
/// thread has ended by then, or is stuck in a folder that does not answer.
const STATUS_AGE_MAX: Duration = Duration::from_secs(10);

/// A client's question about offloaded records.
#[derive(Debug)]
pub struct ArchiveQuestion {
    /// The archive that the client's layout names.
    pub archive: Identity,
    /// The question.
    pub query: ArchiveQuery,
    /// Takes the answer.
    pub respond: Responder,
}

/// Passes the settings and requests to the archiver, and its status to clients.
#[derive(Debug, Default)]
pub struct ArchiverLink {
    settings: watch::Sender<Option<ArchiveSettings>>,
    has_seen_base: AtomicBool,
    is_needed: watch::Sender<bool>,
    status: Mutex<Option<(Moment, ArchiverStatus)>>,
    copy_asked: Notify,
    verification_asked: watch::Sender<Option<u64>>,
    questions: Mutex<Option<mpsc::Sender<ArchiveQuestion>>>,
}

impl ArchiverLink {
    /// The archive of the newest layout that the server has learnt.
    pub fn settings(&self) -> watch::Receiver<Option<ArchiveSettings>> {
        self.settings.subscribe()
    }

    /// True while the cluster has an archive, or has had a base archive since this server started:
    /// the hold in that is released only after it has left the layout.
    pub fn is_needed(&self) -> watch::Receiver<bool> {
        self.is_needed.subscribe()
    }

    pub(crate) fn follow(&self, newest: &Layout) {
        if *self.settings.borrow() != newest.archive {
            self.settings.send_replace(newest.archive.clone());
        }

        let has_base = newest.restore.base.is_some();
        let had_base = self.has_seen_base.fetch_or(has_base, Ordering::Relaxed);
        (self.is_needed).send_replace(has_base || had_base || newest.archive.is_some());
    }

    /// Makes `status`, which is of `now`, the answer to all requests.
    pub fn publish(&self, status: Option<ArchiverStatus>, now: Moment) {
        *self.status.lock() = status.map(|it| (now, it));
    }

    /// Waits for an [`ArchiverRequest::CopyNow`]. One that came since the last wait counts.
    pub async fn until_copy_asked(&self) {
        self.copy_asked.notified().await;
    }

    /// The number in the last [`ArchiverRequest::Verify`].
    pub fn verifications(&self) -> watch::Receiver<Option<u64>> {
        self.verification_asked.subscribe()
    }

    /// Makes the caller the receiver of questions, of which `count_max` may wait.
    pub fn receive_questions(&self, count_max: usize) -> mpsc::Receiver<ArchiveQuestion> {
        let (send, receive) = mpsc::channel(count_max);
        *self.questions.lock() = Some(send);
        receive
    }

    /// Passes a question to the archiver. Without one, refuses it, so that another is asked.
    pub(crate) fn ask(&self, question: ArchiveQuestion) {
        let questions = self.questions.lock();
        match questions.as_ref().map(mpsc::Sender::try_reserve) {
            Some(Ok(room)) => room.send(question),
            Some(Err(mpsc::error::TrySendError::Full(()))) => {
                (question.respond).send(Err(Refusal::busy("reads of the archive")));
            }
            Some(Err(_)) | None => {
                (question.respond).send(Err(Refusal::declined("no archiver runs beside it")));
            }
        }
    }

    pub(crate) fn answer(&self, request: ArchiverRequest, now: Moment) -> Option<ArchiverStatus> {
        match request {
            ArchiverRequest::Status => {}
            ArchiverRequest::CopyNow => self.copy_asked.notify_one(),
            ArchiverRequest::Verify(id) => _ = self.verification_asked.send_replace(Some(id)),
        }

        let (published, mut status) = self.status.lock().clone()?;
        let age = now.since(published);
        status.progress.lag_ms += age.as_millis() as u64;
        (age < STATUS_AGE_MAX).then_some(status)
    }
}
