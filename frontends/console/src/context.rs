//! The state that all requests share.

use std::sync::Arc;

use milonga_client::Log;
use milonga_explorer::Explorer;
use milonga_frontend_server::login::{LoginOptions, Logins, ServedData};
use milonga_host::Clock;
use milonga_host::sync::{Mutex, watch};
use milonga_node::status::ClusterHealth;
use milonga_objects::Objects;
use tokio::sync::Semaphore;

use crate::backup::BackupReader;
use crate::browser::SessionCookie;
use crate::changes::Editor;
use crate::permits::{AnswerMemory, RequestPermits};
use crate::samples::SampleHistory;
use crate::sessions::BrowserSessions;
use crate::settings::ConsoleSettings;
use crate::watcher::ClusterView;

/// Open answers of `/events`.
const EVENT_STREAMS_MAX: usize = 1_000;

pub(crate) type Console = Arc<ConsoleState>;

pub(crate) struct ConsoleState {
    pub(crate) clock: Clock,
    pub(crate) explorer: Explorer,
    pub(crate) editor: Editor,
    pub(crate) backup: Option<BackupReader>,
    pub(crate) logins: Logins,
    /// True if the port refuses anonymous viewers, whatever the cluster's users say.
    pub(crate) requires_login: bool,
    pub(crate) cookie: SessionCookie,
    pub(crate) sessions: Mutex<BrowserSessions>,
    /// The newest observation.
    pub(crate) views: watch::Sender<ClusterView>,
    pub(crate) samples: Mutex<SampleHistory>,
    pub(crate) event_streams: Arc<Semaphore>,
    pub(crate) permits: Mutex<RequestPermits>,
    /// Logins have separate permits, since clients without a password can make them wait.
    pub(crate) login_permits: Mutex<RequestPermits>,
    pub(crate) answers: Mutex<AnswerMemory>,
}

impl ConsoleState {
    pub(crate) fn new(
        log: &Log,
        settings: ConsoleSettings,
        logins: LoginOptions,
        cookie: SessionCookie,
        first: ClusterView,
        answer_bytes: usize,
    ) -> Self {
        let editor = Editor::new(log, settings.changes);
        let log = &for_reading(log);
        Self {
            editor,
            backup: settings
                .backup
                .map(|it| BackupReader::new(it, log.caller().cluster)),
            clock: log.host().clock.clone(),
            explorer: Explorer::new(log).with_schemas(settings.schemas),
            requires_login: logins.requires_login,
            logins: Logins::new(&Objects::new(log), ServedData::Streams, logins),
            cookie,
            sessions: Mutex::default(),
            views: watch::Sender::new(first),
            samples: Mutex::default(),
            event_streams: Arc::new(Semaphore::new(EVENT_STREAMS_MAX)),
            permits: Mutex::default(),
            login_permits: Mutex::default(),
            answers: Mutex::new(AnswerMemory::new(answer_bytes)),
        }
    }

    pub(crate) fn publish(&self, view: ClusterView) {
        self.samples.lock().push(view.sample());
        self.views.send_replace(view);
    }

    pub(crate) fn is_log_unavailable(&self) -> bool {
        self.views.borrow().health() == ClusterHealth::Unavailable
    }
}

/// A handle that appends nothing and fills no hole.
pub(crate) fn for_reading(log: &Log) -> Log {
    let options = log.options().clone().with_resolve_holes(false);
    log.without_appends().with_options(options)
}
