//! Shutdown by signal: the first starts a graceful shutdown, the second ends the process at once.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{Clock, Tasks};

/// Exit code after a second signal: the shell's number for an interrupt.
const INTERRUPTED: i32 = 130;

/// Signals within this time count as one: `timeout` sends each twice, to the process and to its
/// group.
const DUPLICATE_WITHIN: Duration = Duration::from_millis(200);

/// Listener for the first SIGINT or SIGTERM. Make one per process, before any work that must not be
/// cut off.
#[derive(Debug)]
pub struct Shutdown {
    interrupt: Signal,
    terminate: Signal,
}

impl Shutdown {
    /// Takes over SIGINT and SIGTERM, which would otherwise end the process. Call it inside a
    /// runtime.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the first signal, and returns its name. Afterwards a second one ends the process
    /// at once, as long as `tasks` run.
    pub async fn requested(mut self, tasks: &Tasks) -> &'static str {
        let first = self.next().await;
        tracing::info!(
            signal = first,
            "shutting down; a second signal forces an exit"
        );
        let clock = Clock::real();
        let since = clock.now();
        tasks.spawn(async move {
            loop {
                let second = self.next().await;
                if clock.now().since(since) > DUPLICATE_WITHIN {
                    tracing::warn!(signal = second, "ended by a second signal");
                    std::process::exit(INTERRUPTED);
                }
            }
        });
        first
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
        }
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal as Number, getpid, kill_process};

    use super::*;

    /// A single test, because signals go to the whole process.
    #[tokio::test]
    async fn the_first_signal_requests_a_shutdown_and_is_named() {
        for (number, name) in [(Number::TERM, "SIGTERM"), (Number::INT, "SIGINT")] {
            let shutdown = Shutdown::listen().unwrap();
            let tasks = Tasks::new();
            kill_process(getpid(), number).unwrap();
            assert_eq!(shutdown.requested(&tasks).await, name);
        }
    }
}
