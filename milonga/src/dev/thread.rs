//! A server on a thread of this process, with the same code, certificates, sockets and files as a
//! separate process.

use std::net::SocketAddr;
use std::path::Path;
use std::thread::JoinHandle;

use milonga_host::SettingsReader;
use tokio::sync::oneshot;

use super::folder::config_file;
use super::plan::PlannedServer;
use crate::failure::{Failure, Outcome};
use crate::serve::{self, runtime};

/// A running thread. Dropping it stops the server at once, like a crash.
pub(super) struct ServerThread {
    stop: Option<oneshot::Sender<()>>,
    ended: oneshot::Receiver<()>,
    handle: Option<JoinHandle<()>>,
}

impl ServerThread {
    /// Starts `server` and waits until it listens.
    pub(super) async fn start(dir: &Path, server: &PlannedServer) -> Outcome<Self> {
        let file = config_file(dir, &server.name);
        let settings = serve::settings(Some(&file), toml::Table::new())?;
        let role = server.role;

        let (stop, stopped) = oneshot::channel();
        let (report, listens) = oneshot::channel();
        let (ends, ended) = oneshot::channel();
        let work = move || {
            run(role, settings, report, stopped);
            let _ = ends.send(());
        };
        let handle = crate::serve::threads::spawn(&server.name, work)?;
        let thread = Self {
            stop: Some(stop),
            ended,
            handle: Some(handle),
        };
        match listens.await {
            Ok(Ok(_)) => Ok(thread),
            Ok(Err(failure)) => Err(failure.about(format!("{} did not start", server.name))),
            Err(_) => Err(Failure::failed(format!(
                "{} ended while it started",
                server.name
            ))),
        }
    }

    pub(super) async fn ended(&mut self) -> String {
        let _ = (&mut self.ended).await;
        "its thread ended".to_owned()
    }

    /// Drains or kills the server, and waits for its end.
    pub(super) async fn stop(mut self, kill: bool) {
        let stop = self.stop.take();
        match stop.filter(|_| !kill) {
            Some(stop) => {
                let _ = stop.send(());
                let _ = (&mut self.ended).await;
            }
            None => drop(self),
        }
    }
}

impl Drop for ServerThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(handle) = self.handle.take() {
            // The panic message has been printed already.
            let _ = handle.join();
        }
    }
}

fn run(
    role: serve::ServerRole,
    settings: SettingsReader,
    report: oneshot::Sender<Outcome<SocketAddr>>,
    stopped: oneshot::Receiver<()>,
) {
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(failure) => return drop(report.send(Err(failure))),
    };

    runtime.block_on(async {
        match serve::start(role, settings, None).await {
            Ok(running) => {
                let _ = report.send(Ok(running.address));
                if let Ok(Ok(())) = running.run_until(stopped).await {
                    running.drain().await;
                }
            }
            Err(failure) => drop(report.send(Err(failure))),
        }
    });
}
