//! The console on its port: it observes the cluster, serves browsers, and drains.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_frontend_server::http;
use milonga_frontend_server::listener::ClientListener;
use milonga_host::BoxFuture;

use crate::browser::SessionCookie;
use crate::context::{Console, ConsoleState, for_reading};
use crate::routes::router;
use crate::settings::ConsoleSettings;
use crate::watcher::Watcher;

const OBSERVE_EVERY: Duration = Duration::from_secs(1);
/// Deadline for the layout servers: the loss of their quorum must show soon.
const OBSERVE_DEADLINE: Duration = Duration::from_secs(2);

/// The front end for browsers. It repairs nothing and appends only the changes of its viewers, and
/// so it is not listed among the cluster's front ends.
pub struct ConsoleServer {
    console: Console,
    listener: ClientListener,
    watcher: Watcher,
}

impl ConsoleServer {
    /// Observes the cluster once, which also works during an outage. Unless `listener` is on the
    /// loopback address, viewers have to log in whatever its settings are.
    pub fn open(
        log: &Log,
        listener: ClientListener,
        settings: ConsoleSettings,
    ) -> BoxFuture<'static, Self> {
        let log = log.with_options(
            log.options()
                .clone()
                .with_maintain(false)
                .with_reconfigure(false),
        );

        let address = listener.address();
        let mut logins = listener.login_options().clone();
        logins.requires_login |= !address.ip().is_loopback();
        let cookie = SessionCookie::new(address.port(), listener.is_encrypted());

        Box::pin(async move {
            let deadline = log.options().deadline.min(OBSERVE_DEADLINE);
            let mut watcher = Watcher::new(for_reading(&log).with_deadline(deadline));
            let first = watcher.observe().await;
            // The other half is for the small answers, which always fit.
            let answer_bytes = listener.message_bytes() / 2;
            let state = ConsoleState::new(&log, settings, logins, cookie, first, answer_bytes);
            let console = Arc::new(state);
            if !console.is_log_unavailable() {
                // An outage may begin before the first request (CONSOLE-4).
                let _ = console.clock.within(deadline, console.logins.load()).await;
            }
            Self {
                console,
                listener,
                watcher,
            }
        })
    }

    /// The URL of the first page.
    pub fn url(&self) -> String {
        format!("{}/", self.listener.url())
    }

    /// Serves browsers until `stop`, and then finishes the requests in flight.
    pub fn run(self, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let routes = http::for_local_names(router(&self.console), &self.listener);
            tokio::select! {
                biased;
                () = keep_observing(self.watcher, &self.console) => {}
                () = http::serve_router(self.listener, routes, stop, &self.console.clock) => {}
            }
        })
    }
}

fn keep_observing(mut watcher: Watcher, console: &Console) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        loop {
            console.clock.sleep(OBSERVE_EVERY).await;
            console.publish(watcher.observe().await);
        }
    })
}
