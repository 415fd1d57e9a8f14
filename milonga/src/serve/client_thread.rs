//! Clients of this process on threads of their own.
//!
//! Reading and writing the snapshot of a million keys takes seconds, in which a thread does nothing
//! else. A server would answer no request meanwhile.

use std::future::Future;
use std::pin::pin;
use std::sync::mpsc;

use milonga_host::{Runtime, Transport};
use tokio::sync::oneshot;

use super::threads;
use crate::failure::{Failure, Outcome};

/// A thread with a client. It ends soon after a drop.
pub(crate) struct ClientThread {
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

impl ClientThread {
    /// Starts a thread, where `open` makes a client and its work.
    pub(crate) fn start<F: Future<Output = ()>>(
        name: &str,
        open: impl FnOnce() -> Outcome<(Transport, F)> + Send + 'static,
    ) -> Outcome<Self> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (ends, ended) = oneshot::channel();
        let (report, opened) = mpsc::channel();
        let run = move || {
            let work = async {
                let (transport, work) = open()?;
                let _ = report.send(Ok(()));
                let mut work = pin!(work);
                tokio::select! {
                    biased;
                    () = &mut work => {}
                    _ = stopped => {}
                }
                // Servers that drain would wait for this client. `work` is kept alive to deliver
                // the last packets.
                transport.close().await;
                let _ = ends.send(());
                Ok(())
            };
            let runtime = Runtime::new().map_err(Failure::failed);
            if let Err(failure) = runtime.and_then(|runtime| runtime.block_on(work)) {
                let _ = report.send(Err(failure));
            }
        };

        threads::spawn(name, run)?;
        opened.recv().map_err(Failure::failed)??;
        Ok(Self { stop, ended })
    }

    /// Ends the thread, and closes its connections.
    pub(crate) async fn stop(self) {
        drop(self.stop);
        let _ = self.ended.await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::Ready;

    use super::*;

    /// Such as an unreadable certificate.
    #[test]
    fn starting_a_thread_returns_the_error_of_its_client() {
        let open = || Err::<(Transport, Ready<()>), _>(Failure::failed("no certificate"));
        let started = ClientThread::start("caretaker", open);
        let why = started.err().expect("there is no client").to_string();
        assert!(why.contains("no certificate"), "{why}");
    }
}
