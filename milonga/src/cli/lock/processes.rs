//! The processes of a command under `lock run`, and the guard that kills them.
//!
//! - RUN-1 No process of the command runs on once its lease has ended, or `lock run` was stopped or
//!   killed. Two kinds of orphans are not found: daemons in another session, and those without the
//!   mark outside a process group that the command has to itself. A command that ends by itself may
//!   leave any.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{ChildStdin, Stdio};
use std::sync::LazyLock;

use procfs::process::{Process, Stat};
use rustix::process::{Pid, Signal, getpgrp, kill_process, kill_process_group};
use rustix::termios::tcgetpgrp;
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, Outcome};

/// Searches for processes to kill. Those of another user survive, and may start ever new ones.
const SEARCHES_MAX: usize = 16;

/// The command that runs under a lock.
#[derive(Serialize, Deserialize)]
pub(super) struct LockedCommand {
    pub(super) pid: i32,
    /// The process group of `lock run`, or one of its own.
    pub(super) group: i32,
    /// Name of an environment variable that identifies its orphans. Nested runs each add their own.
    pub(super) mark: String,
}

impl LockedCommand {
    /// Adds its running processes to `known`, except daemons. Workers may start others while they
    /// stop.
    pub(super) fn add_new_processes(&self, known: &mut Vec<Pid>) {
        let mut found = self.all_processes();
        found.retain(|it| is_in_this_session(it.as_raw_pid()) || self.is_in_group(*it));
        found.retain(|it| is_running(*it) && !known.contains(it));
        known.extend(found);
    }

    /// The command, its orphans, and the descendants of both.
    fn all_processes(&self) -> Vec<Pid> {
        let own = all_pids()
            .filter(|pid| group_of(*pid) == Some(self.pid) || is_marked(*pid, &self.mark));
        process_trees(own.chain([self.pid]).collect())
    }

    /// True for a process that [`Self::signal_group`] reaches. A command may leave the group of
    /// `lock run`.
    pub(super) fn is_in_group(&self, process: Pid) -> bool {
        group_of(process.as_raw_pid()).is_some_and(|it| it == self.group || it == self.pid)
    }

    /// Sends a signal to the command's processes in its group. Others are left to their parents,
    /// which may stop them in some order.
    pub(super) fn signal_group(&self, signal: Signal) {
        if let Some(group) = Pid::from_raw(self.group).filter(|_| self.group == self.pid) {
            let _ = kill_process_group(group, signal);
        } else {
            let mut members = self.all_processes();
            members.retain(|it| self.is_in_group(*it));
            signal_each(&members, signal);
        }
    }

    /// Kills all its processes, also those that are started meanwhile (RUN-1).
    pub(super) fn kill(&self) {
        let mut killed = BTreeSet::new();
        for _ in 0..SEARCHES_MAX {
            let mut found = self.all_processes();
            found.retain(|it| killed.insert(it.as_raw_pid()));
            if found.is_empty() {
                return;
            }
            if let Some(group) = Pid::from_raw(self.pid) {
                let _ = kill_process_group(group, Signal::KILL);
            }
            signal_each(&found, Signal::KILL);
        }
    }
}

/// True for a process of this session with `mark` in its environment.
fn is_marked(pid: i32, mark: &str) -> bool {
    is_in_this_session(pid)
        && Process::new(pid)
            .and_then(|process| process.environ())
            .is_ok_and(|variables| variables.contains_key(OsStr::new(mark)))
}

fn group_of(pid: i32) -> Option<i32> {
    Some(stat_of(pid)?.pgrp)
}

fn session_of(pid: i32) -> Option<i32> {
    Some(stat_of(pid)?.session)
}

/// Reads `/proc`, as in a container the leader of a session or group may have the id 0.
fn is_in_this_session(pid: i32) -> bool {
    static OWN: LazyLock<Option<i32>> =
        LazyLock::new(|| session_of(std::process::id().cast_signed()));
    session_of(pid) == *OWN
}

/// Starts the process that kills the command if this one is killed: nothing renews the lock then,
/// and another `lock run` takes it. The guard reads lines: the mark, the started command, and its
/// end.
pub(super) fn start_guard(mark: &str) -> Outcome<ChildStdin> {
    let guard = || {
        // By this path the program is found after an upgrade, too: the wait for a lock may be long.
        let mut guard = std::process::Command::new("/proc/self/exe");
        guard.args(["lock", "guard"]).stdin(Stdio::piped());
        guard.stdout(Stdio::null()).stderr(Stdio::null());
        let mut pipe = guard.process_group(0).spawn()?.stdin.expect("it is piped");
        writeln!(pipe, "{mark}").map(|()| pipe)
    };
    guard().map_err(|why| Failure::failed(format!("cannot start a guard: {why}")))
}

/// Waits until `lock run` closes the pipe, then kills the command if it is still running.
pub(super) fn run_guard() -> Outcome {
    let mut input = String::new();
    let read = io::stdin().read_to_string(&mut input);
    read.map_err(Failure::failed)?;

    let running = match input.lines().collect::<Vec<_>>()[..] {
        // `lock run` died before it could name the command, which may have started.
        [mark] => all_pids()
            .filter(|pid| is_marked(*pid, mark))
            .map(|pid| LockedCommand {
                pid,
                group: pid,
                mark: mark.to_owned(),
            })
            .collect(),
        [_, started] => Vec::from_iter(serde_json::from_str(started)),
        _ => vec![],
    };
    running.iter().for_each(LockedCommand::kill);
    Ok(())
}

/// Tells whether this process group may read from the terminal.
pub(super) fn has_terminal() -> bool {
    let terminal = std::fs::File::open("/dev/tty").ok();
    let group = terminal.and_then(|terminal| tcgetpgrp(terminal).ok());
    group == Some(getpgrp())
}

pub(super) fn signal_each(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill_process(*process, signal);
    }
}

/// False for a process that has exited, even if it was not waited for: a container may never do
/// that.
pub(super) fn is_running(process: Pid) -> bool {
    stat_of(process.as_raw_pid()).is_some_and(|stat| stat.state != 'Z')
}

fn stat_of(pid: i32) -> Option<Stat> {
    Process::new(pid).and_then(|process| process.stat()).ok()
}

fn all_pids() -> impl Iterator<Item = i32> {
    let processes = procfs::process::all_processes().into_iter().flatten();
    processes.flatten().map(|process| process.pid)
}

/// Processes and their living descendants, each once.
fn process_trees(mut unvisited: Vec<i32>) -> Vec<Pid> {
    let mut all = BTreeSet::new();
    while let Some(pid) = unvisited.pop() {
        if !all.insert(pid) {
            continue;
        }
        // Each thread has its own children.
        let threads = Process::new(pid).and_then(|process| process.tasks());
        for thread in threads.into_iter().flatten().flatten() {
            let children = thread.children().unwrap_or_default();
            unvisited.extend(children.into_iter().map(u32::cast_signed));
        }
    }
    all.into_iter().filter_map(Pid::from_raw).collect()
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// Starts a shell in the group of this test, as under a terminal. A `read` ends with the
    /// child's stdin.
    fn shell(script: &str, mark: &str) -> Child {
        let mut shell = Command::new("bash");
        shell.args(["-c", script]).env(mark, "");
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        shell.spawn().unwrap()
    }

    /// Regression: in a terminal, a worker that outlived its shell ran on under the next holder.
    #[test]
    fn orphans_of_the_command_are_found_and_no_other_members_of_its_group() {
        let mark = format!("MARK_{}", std::process::id());
        let group = getpgrp().as_raw_pid();
        let mut other = shell("read", &format!("{mark}_0"));
        let mut command = shell("read <&0 >/dev/null & echo $!", &mark);
        let _stdin = command.stdin.take();
        let pid = command.id().cast_signed();
        let printed = String::from_utf8(command.wait_with_output().unwrap().stdout).unwrap();

        let found = processes(LockedCommand { pid, group, mark });

        assert_eq!(found, [printed.trim()]);
        other.wait().unwrap();
    }

    /// Regression: in a terminal, the workers of a command under `setsid` counted as daemons.
    #[test]
    fn workers_of_a_command_with_its_own_session_are_found() {
        let mut command = shell(
            "exec setsid bash -c 'read <&0 >/dev/null & echo $!'",
            "OTHER",
        );
        let _stdin = command.stdin.take();
        let pid = command.id().cast_signed();
        let group = getpgrp().as_raw_pid();
        let printed = String::from_utf8(command.wait_with_output().unwrap().stdout).unwrap();

        let mark = "ABSENT".to_owned();
        assert_eq!(
            processes(LockedCommand { pid, group, mark }),
            [printed.trim()]
        );
    }

    /// RUN-1. The kernel cuts a program's name to 15 bytes, even within a character.
    #[test]
    fn a_process_whose_name_is_cut_within_a_character_is_running() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("\u{e4}".repeat(8));
        std::os::unix::fs::symlink("/bin/bash", &program).unwrap();
        let script = format!("exec '{}' -c 'echo; read'", program.display());
        let mut worker = shell(&script, "OTHER");
        let stdout = worker.stdout.as_mut().unwrap();
        stdout.read_exact(&mut [0]).unwrap();

        let was_running = is_running(Pid::from_child(&worker));

        worker.wait().unwrap();
        assert!(was_running);
    }

    fn processes(command: LockedCommand) -> Vec<String> {
        let mut found = vec![];
        command.add_new_processes(&mut found);
        found.iter().map(|it| it.as_raw_pid().to_string()).collect()
    }

    /// Programs in Java and Go start their workers from any thread.
    #[test]
    fn children_of_all_threads_are_found() {
        let thread = std::thread::spawn(|| {
            let mut child = shell("read", "OTHER");
            let found = process_trees(vec![std::process::id().cast_signed()]);
            child.wait().unwrap();
            found.contains(&Pid::from_child(&child))
        });
        assert!(thread.join().unwrap());
    }
}
