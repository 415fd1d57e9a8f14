//! The threads of a node.
//!
//! ```text
//! thread              work                                          after a panic (NODE-2)
//! the first           QUIC, layout server, sequencer, admission     the process ends
//! disk                writes and syncs of one log unit              the process ends
//! disk-reads          its reads that are large or not cached        the process ends
//! caretaker           checks, healing, snapshots, retention         its work begins again
//! archiver            copies to the archive, while there is one     its work begins again
//! etcd, kafka, …      one front end; `threads` gives it more        the front end starts again
//! audit               the audit log of servers, or of a front end   as for those
//! metrics             folds samples into buckets
//! one of a pool       renders one scrape at a time                  the scrape fails
//! ```
//! Keys and partitions have separate threads, replays and connections, so that a small write does
//! not wait behind bulk. A machine's front ends take their tokens, queue their writes and make
//! small reads at its servers on their own threads.

use std::thread::{Builder, JoinHandle};

use milonga_host::Tasks;

use crate::failure::{Failure, Outcome};

/// Starts a thread whose owner watches for its end.
pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Outcome<JoinHandle<()>> {
    // The standard library's code for a thread is then compiled once.
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    let started = Builder::new().name(name.to_owned()).spawn(work);
    started.map_err(|why| Failure::failed(format!("no thread for {name}: {why}")))
}

/// Starts a thread whose panic ends the role that owns `tasks`.
pub(super) fn spawn_essential(
    name: &'static str,
    tasks: &Tasks,
    work: impl FnOnce() + Send + 'static,
) -> Outcome {
    let guard = tasks.panic_guard(name);
    spawn(name, move || {
        let _guard = guard;
        work();
    })
    .map(drop)
}

#[cfg(test)]
mod tests {
    use milonga_host::TaskPanic;

    use super::*;

    /// NODE-2: without the thread of the audit log, requests were carried out and never logged.
    #[tokio::test]
    async fn the_panic_of_an_essential_thread_ends_its_role() {
        let tasks = Tasks::new();

        spawn_essential("audit", &tasks, || panic!("planted")).unwrap();

        assert_eq!(tasks.until_panic().await, TaskPanic("audit"));
    }
}
