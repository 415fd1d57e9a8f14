//! A time limit for each test with processes. Rust's harness has none, so a test that waits in vain
//! for a line or an exit would stop the whole run without a message.

use std::io::Write;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

use procfs::process::all_processes;

const QUICK_LIMIT: Duration = Duration::from_mins(10);
/// The limit in a run with the tests that are marked as slow.
const SLOW_LIMIT: Duration = Duration::from_hours(2);

thread_local! {
    /// Dropped when the test's thread ends.
    static RUNNING: Sender<()> = watch_this_thread(limit(), end_run);
}

/// Starts the limit of the calling test, unless it runs already.
pub(super) fn start() {
    RUNNING.with(|_| ());
}

fn limit() -> Duration {
    let has_slow_tests = std::env::args().any(|flag| flag.ends_with("-ignored"));
    if has_slow_tests {
        SLOW_LIMIT
    } else {
        QUICK_LIMIT
    }
}

/// Passes a report to `overdue`, unless the result is dropped within `limit`.
fn watch_this_thread(limit: Duration, overdue: impl FnOnce(String) + Send + 'static) -> Sender<()> {
    let (running, ended) = channel();
    let test = thread::current().name().unwrap_or("a test").to_owned();
    thread::spawn(move || {
        if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            let processes = describe_children();
            overdue(format!(
                "{test} has not ended within {limit:?}. The tests' processes:\n{processes}"
            ));
        }
    });
    running
}

/// The id, the state and the command line of each child process.
fn describe_children() -> String {
    let processes = all_processes().unwrap().flatten();
    let lines = processes.filter_map(|process| {
        let status = process.stat().ok()?;
        let words = process.cmdline().ok()?.join(" ");
        (status.ppid.cast_unsigned() == std::process::id())
            .then(|| format!("{} {} {words}\n", status.pid, status.state))
    });
    lines.collect()
}

/// Leaves the folders of the clusters, with their logs. The servers end with this process.
fn end_run(report: String) {
    // The harness would keep the output of `eprintln` to itself.
    let _ = writeln!(std::io::stderr(), "\nerror: {report}");
    std::process::exit(101);
}

#[test]
fn an_overdue_test_is_named_with_its_processes() {
    let mut sleeper = std::process::Command::new("sleep")
        .arg("60")
        .spawn()
        .unwrap();
    let (send, reports) = channel();

    let _running = watch_this_thread(Duration::ZERO, move |report| send.send(report).unwrap());

    let report = reports.recv().unwrap();
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    assert!(report.contains("an_overdue_test_is_named"), "{report}");
    assert!(report.contains(&format!("\n{} ", sleeper.id())), "{report}");
}
