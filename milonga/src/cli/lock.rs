//! `milonga lock`: exclusive locks with leases and fences.

mod processes;

use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{ChildStdin, Stdio};
use std::time::Duration;

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use futures_util::future::select_all;
use milonga_client::{Log, Position};
use milonga_host::Clock;
use milonga_objects::lock::{LockGuard, LockOutcome, LockOwner, LockState, LockUpdate};
use milonga_objects::{Lock, Objects};
use rustix::process::{Signal, getpgrp};
use serde::Serialize;
use tokio::signal::unix;

use self::processes::{
    LockedCommand, has_terminal, is_running, run_guard, signal_each, start_guard,
};
use super::context::CommandContext;
use crate::cli::object::open_user_object;
use crate::failure::{Failure, Outcome};
use crate::output::{json, notice, printed};

#[derive(Debug, Subcommand)]
pub(super) enum LockCommand {
    /// Acquires a lock and exits. Exits 4 if another owner holds it.
    ///
    /// The lock is held until it is released, or until its lease expires without a renewal.
    #[command(after_help = "Example:
  milonga lock acquire backup --lease 60s --owner host-1 -o json
  milonga lock acquire backup --wait=2m
  milonga kv put last-backup today --fence backup@4711
  milonga lock renew backup 4711")]
    Acquire {
        /// Name of the lock.
        name: String,
        #[command(flatten)]
        holder: HolderOptions,
        /// Waits for the lock, at most this long if a time is given.
        #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "365d",
            value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
    },
    /// Renews a held lock. Exits 4 if it is lost.
    #[command(after_help = "Example:
  milonga lock renew backup 4711")]
    Renew {
        /// Name of the lock.
        name: String,
        /// Fence that `lock acquire` has printed.
        #[arg(value_parser = parse_fence_position)]
        fence: u64,
    },
    /// Releases a lock, or stops waiting for it.
    #[command(after_help = "Example:
  milonga lock release backup 4711")]
    Release {
        /// Name of the lock.
        name: String,
        /// Fence that `lock acquire` has printed.
        #[arg(value_parser = parse_fence_position)]
        fence: u64,
    },
    /// Prints the holder of a lock. Exits 5 if it is free.
    #[command(after_help = "Example:
  milonga lock show backup -o json")]
    Show {
        /// Name of the lock.
        name: String,
    },
    /// Waits for a lock and runs a command while holding it.
    ///
    /// The command finds its fence in `MILONGA_FENCE`, and can pass it to `kv put --fence`. If the
    /// lock cannot be renewed, the command and the processes that it started are killed before the
    /// lease expires.
    ///
    /// Signals are passed on to the command's process group. After SIGTERM or Ctrl-C, the lock is
    /// held until all processes of the command have ended, except daemons. A second Ctrl-C kills
    /// them.
    #[command(after_help = "Example:
  milonga lock run backup -- ./backup.sh
  milonga lock run backup --no-wait -- ./backup.sh     # exits 4 if the lock is held")]
    Run {
        /// Name of the lock.
        name: String,
        #[command(flatten)]
        holder: HolderOptions,
        /// Exits 4 if another owner holds the lock, instead of waiting (up to `--deadline`, if
        /// given).
        #[arg(long)]
        no_wait: bool,
        /// Command to run.
        #[arg(last = true, required = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Watches over the command of a `lock run`, which starts this process by itself.
    ///
    /// If `lock run` is killed, nothing renews its lock. The guard notices that its stdin is
    /// closed, and kills the command before another owner gets the lock.
    #[command(after_help = "Example:
  milonga lock run backup -- ./backup.sh     # `ps` shows a `lock guard` beside it")]
    Guard,
}

#[derive(Debug, clap::Args)]
pub(super) struct HolderOptions {
    /// Time after which the lock is free again unless it is renewed.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    lease: Duration,
    /// Name of the holder [default: host, process id and a random suffix]. `acquire` with the same
    /// name renews the lock; two `run` with the same name exclude each other.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    owner: Option<String>,
}

impl HolderOptions {
    fn owner(&self, lock: &Lock) -> String {
        let owner = self.owner.clone();
        owner.unwrap_or_else(|| this_process(lock.log()))
    }

    /// Adds this process to the owner's name, so that no other process holds the lock with it.
    fn of_this_process(self, lock: &Lock) -> Self {
        let process = this_process(lock.log());
        let owner = self.owner.map(|owner| format!("{owner} ({process})"));
        Self {
            owner: owner.or(Some(process)),
            ..self
        }
    }

    /// Acquires the lock within `longest`; `None` if that was too short. After a timeout or a
    /// signal it leaves the queue of waiters.
    async fn acquire(&self, lock: &Lock, longest: Option<Duration>) -> Outcome<Option<LockGuard>> {
        let owner = self.owner(lock);
        // The first attempt has no timeout. It may be a renewal, which must not end in a release.
        if let Some(held) = lock.try_acquire(owner.clone(), self.lease).await? {
            return Ok(Some(held));
        }

        let host = lock.log().host();
        let mut signals = EndingSignals::listen()?;
        let acquired = Box::pin(lock.acquire(owner.clone(), self.lease));
        let longest = longest.unwrap_or(WAIT_MAX);
        let ended = tokio::select! {
            biased;
            held = host.clock.within(longest, acquired) => match held {
                Ok(held) => return Ok(Some(held?)),
                Err(_) => None,
            },
            signal = signals.next() => Some(signal),
        };

        lock.forget(owner.as_bytes()).await?;
        match ended {
            None => Ok(None),
            Some(signal) => {
                let text = format!(
                    "interrupted by signal {} while waiting for the lock",
                    signal.as_raw()
                );
                Err(Failure::failed(text).as_command(Some(128 + signal.as_raw())))
            }
        }
    }
}

/// Default owner name of this process.
pub(super) fn this_process(log: &Log) -> String {
    let system = rustix::system::uname();
    let process = std::process::id();
    let host = system.nodename().to_string_lossy();
    // Containers may share a host name and process ids.
    let session = log.session().to_string();
    format!("{host}:{process}:{}", &session[..8])
}

const WAIT_MAX: Duration = Duration::from_hours(365 * 24);
/// Longest time between SIGTERM and the end of a lease. Clocks count down from a year at most.
const GRACE_MAX: Duration = Duration::from_hours(30 * 24);

#[derive(Serialize)]
struct PrintedLock<'a> {
    name: &'a str,
    owner: String,
    fence: u64,
    lease_ms: u64,
}

impl LockCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        if matches!(self, Self::Guard) {
            return run_guard();
        }

        let log = context.cluster.connect()?;
        let objects = Objects::new(&log);
        match self {
            Self::Guard => Ok(()),
            Self::Acquire { name, holder, wait } => {
                let lock: Lock = open_user_object(&objects, &name).await?;
                let held = match wait {
                    None => lock.try_acquire(holder.owner(&lock), holder.lease).await?,
                    Some(longest) => {
                        let deadline = context.cluster.deadline.unwrap_or(longest);
                        holder.acquire(&lock, Some(longest.min(deadline))).await?
                    }
                };
                match held {
                    Some(held) => print_lock(
                        context,
                        &PrintedLock {
                            name: &name,
                            owner: holder.owner(&lock),
                            fence: held.fence().0,
                            lease_ms: holder.lease.as_millis() as u64,
                        },
                    ),
                    None => Err(report_conflict(context, &name, lock.holder().await?)),
                }
            }
            Self::Renew { name, fence } => {
                let fence = Position(fence);
                let lock = find_lock(&objects, &name).await?;
                match lock.update(&LockUpdate::Renew(fence)).await? {
                    (_, LockOutcome::Held(_)) => match lock.holder().await? {
                        Some(holder) => print_lock(context, &printed_lock(&name, &holder)),
                        None => Err(report_conflict(context, &name, None)),
                    },
                    (_, LockOutcome::NotHeld(by)) => Err(report_conflict(context, &name, by)),
                    (_, LockOutcome::Waits(_)) => unreachable!("a renewal does not wait"),
                }
            }
            Self::Release { name, fence } => {
                let fence = Position(fence);
                let lock = find_lock(&objects, &name).await?;
                match lock.update(&LockUpdate::Release(fence)).await? {
                    (_, LockOutcome::Held(_) | LockOutcome::Waits(_)) => Ok(()),
                    (_, LockOutcome::NotHeld(by)) => Err(report_conflict(context, &name, by)),
                }
            }
            Self::Show { name } => {
                let lock = find_lock(&objects, &name).await?;
                match lock.holder().await? {
                    Some(holder) => print_lock(context, &printed_lock(&name, &holder)),
                    None => Err(Failure::not_found(format!("the lock `{name}` is free"))),
                }
            }
            Self::Run {
                name,
                holder,
                no_wait,
                command,
            } => {
                let lock: Lock = open_user_object(&objects, &name).await?;
                let holder = holder.of_this_process(&lock);
                let held = if no_wait {
                    lock.try_acquire(holder.owner(&lock), holder.lease).await?
                } else {
                    holder.acquire(&lock, context.cluster.deadline).await?
                };
                match held {
                    Some(held) => {
                        run_locked(&name, held, holder.lease, &command, &log.host().clock).await
                    }
                    None => Err(report_conflict(context, &name, lock.holder().await?)),
                }
            }
        }
    }
}

/// Runs a command while the lock is held. All its processes are killed before another owner can
/// hold the lock (RUN-1).
async fn run_locked(
    name: &str,
    held: LockGuard,
    lease: Duration,
    command: &[String],
    clock: &Clock,
) -> Outcome {
    let Some((program, arguments)) = command.split_first() else {
        return Err(Failure::usage("expected a command after --"));
    };

    let mut signals = EndingSignals::listen()?;
    let (mut guard, mut child, started) = match spawn_guarded(name, &held, program, arguments) {
        Ok(spawned) => spawned,
        Err(failure) => {
            held.release().await?;
            return Err(failure);
        }
    };
    writeln!(guard, "{}", json(&started)).map_err(Failure::failed)?;

    let shares_group = started.group != started.pid;
    let mut poll = tokio::time::interval(Duration::from_millis(50));
    let mut is_ending = false;
    let mut was_asked = false;
    let mut ended = None;
    // Processes that were asked to end. A shell ends at once, while its worker may still write.
    let mut stopping = vec![];
    let mut are_all_asked = false;

    let status = loop {
        tokio::select! {
            biased;
            signal = signals.next() => match signal {
                Signal::INT if ended.is_some() && was_asked => signal_each(&stopping, Signal::KILL),
                _ if ended.is_some() && was_asked => signal_each(&stopping, signal),
                Signal::INT | Signal::QUIT | Signal::TERM => {
                    was_asked = true;
                    started.add_new_processes(&mut stopping);
                    // The terminal sends the other two to the whole group.
                    if signal == Signal::TERM || !shares_group {
                        started.signal_group(signal);
                    }
                }
                _ => started.signal_group(signal),
            },
            status = child.wait(), if ended.is_none() => {
                let status = ended.insert(status.map_err(Failure::failed)?);
                // The command may die of a Ctrl-C before that arrives here.
                if shares_group && status.signal() == Some(Signal::INT.as_raw()) {
                    started.add_new_processes(&mut stopping);
                }
                if !is_ending && stopping.iter().any(|process| is_running(*process)) {
                    notice("waiting for the command's other processes; Ctrl-C kills them");
                }
            }
            _ = poll.tick() => {
                let left = held.remaining();
                if left.is_zero() {
                    is_ending = true;
                    started.kill();
                } else if left < GRACE_MAX.min(lease / 4) && !is_ending {
                    is_ending = true;
                    started.add_new_processes(&mut stopping);
                    started.signal_group(Signal::TERM);
                }
            }
        }

        let is_stopping = was_asked || !stopping.is_empty();
        stopping.retain(|process| is_running(*process));
        let Some(status) = ended else { continue };
        are_all_asked &= !stopping.is_empty();
        // No parent is left to stop the workers in other process groups, or those that began after
        // the signal.
        if is_stopping && !are_all_asked && !stopping.iter().any(|it| started.is_in_group(*it)) {
            are_all_asked = true;
            started.add_new_processes(&mut stopping);
            signal_each(&stopping, Signal::TERM);
        }
        if is_ending || stopping.is_empty() {
            break status;
        }
    };

    // The guard may have exited already.
    let _ = writeln!(guard, "ended");
    if is_ending {
        started.kill();
        signal_each(&stopping, Signal::KILL);
        let text = format!(
            "the lock `{name}` could not be renewed while `{program}` ran; the command was stopped"
        );
        return Err(Failure::conflict(text));
    }

    release_after(name, held, program, clock).await?;
    if status.success() {
        return Ok(());
    }
    let ended = Failure::failed(format!("`{program}` ended with {status}"));
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Err(ended.as_command(code))
}

/// Starts the guard, then the command. Returns the guard's input, too.
fn spawn_guarded(
    name: &str,
    held: &LockGuard,
    program: &str,
    arguments: &[String],
) -> Outcome<(ChildStdin, tokio::process::Child, LockedCommand)> {
    let mark = format!("MILONGA_LOCK_RUN_{}_{}", std::process::id(), held.fence());
    let mut child = tokio::process::Command::new(program);
    child
        .args(arguments)
        .env("MILONGA_FENCE", format!("{name}@{}", held.fence()))
        .env(&mark, name)
        .stdin(Stdio::inherit())
        .kill_on_drop(true);

    // Only the foreground process group of a terminal may read from it.
    let shared_group = has_terminal().then(|| getpgrp().as_raw_pid());
    if shared_group.is_none() {
        child.process_group(0);
    }

    let guard = start_guard(&mark)?;
    let failed = |why| Failure::failed(format!("cannot run `{program}`: {why}"));
    let child = child.spawn().map_err(failed)?;
    let pid = child.id().expect("it was not waited for yet").cast_signed();
    let group = shared_group.unwrap_or(pid);
    Ok((guard, child, LockedCommand { pid, group, mark }))
}

/// Releases the lock once `program` has ended. Fails only if the lock may not have covered its
/// whole run.
async fn release_after(name: &str, held: LockGuard, program: &str, clock: &Clock) -> Outcome {
    let was_held = held.is_held();
    let held_until = clock.now().plus(held.remaining());
    match held.release().await {
        Ok(true) => Ok(()),
        // A release that is delayed beyond the lease finds the lock expired, which harms no
        // finished command.
        Ok(false) if was_held && clock.now() >= held_until => Ok(()),
        // After a failure, a script would run the command again.
        Err(why) if was_held => {
            notice(format_args!(
                "warning: the lock `{name}` may stay held until its lease ends: {why}"
            ));
            Ok(())
        }
        Ok(false) | Err(_) => Err(Failure::conflict(format!(
            "the lock `{name}` may have been lost while `{program}` ran"
        ))),
    }
}

/// The signals that ask a command to end.
struct EndingSignals(Vec<(Signal, unix::Signal)>);

impl EndingSignals {
    fn listen() -> Outcome<Self> {
        let all = [
            Signal::INT,
            Signal::TERM,
            Signal::HUP,
            Signal::QUIT,
            Signal::USR1,
            Signal::USR2,
        ];
        // Ignored signals stay ignored, as under `nohup`, also for the command.
        let all: std::io::Result<Vec<_>> = all
            .into_iter()
            .filter(|signal| !is_ignored(*signal))
            .map(|signal| {
                let kind = unix::SignalKind::from_raw(signal.as_raw());
                Ok((signal, unix::signal(kind)?))
            })
            .collect();
        let caught = |why| Failure::failed(format!("signals cannot be caught: {why}"));
        all.map(Self).map_err(caught)
    }

    async fn next(&mut self) -> Signal {
        if self.0.is_empty() {
            std::future::pending::<()>().await;
        }
        let all = self.0.iter_mut().map(|(signal, caught)| {
            Box::pin(async {
                caught.recv().await;
                *signal
            })
        });
        select_all(all).await.0
    }
}

fn is_ignored(signal: Signal) -> bool {
    let status = procfs::process::Process::myself().and_then(|own| own.status());
    status.is_ok_and(|status| status.sigign >> (signal.as_raw() - 1) & 1 == 1)
}

async fn find_lock(objects: &Objects, name: &str) -> Outcome<Lock> {
    let found = objects.find::<LockState>(name).await?;
    found.ok_or_else(|| {
        let text = format!("there is no lock `{name}`; `milonga lock acquire` creates it");
        Failure::not_found(text)
    })
}

fn printed_lock<'a>(name: &'a str, holder: &LockOwner) -> PrintedLock<'a> {
    PrintedLock {
        name,
        owner: String::from_utf8_lossy(&holder.owner).into_owned(),
        fence: holder.fence.0,
        lease_ms: holder.lease_ms,
    }
}

fn print_lock(context: &CommandContext, lock: &PrintedLock<'_>) -> Outcome {
    context.output.one(lock, || {
        let name = lock.name;
        let owner = &lock.owner;
        format!("{name} is held by {owner}, fence {name}@{}", lock.fence)
    })
}

fn report_conflict(context: &CommandContext, name: &str, by: Option<LockOwner>) -> Failure {
    let conflict = by.as_ref().map(|holder| printed_lock(name, holder));
    let text = match &conflict {
        Some(held) => {
            let lease = humantime::format_duration(Duration::from_millis(held.lease_ms));
            let owner = &held.owner;
            let fence = held.fence;
            format!(
                "the lock `{name}` is held by {owner} (fence {fence}); it is free once released, or {lease} after the last renewal"
            )
        }
        None => format!("the lock `{name}` is free now; acquire it with `milonga lock acquire`"),
    };
    context.output.detail(&printed! { conflict });
    Failure::conflict(text)
}

/// A lock and the fence that must hold it, as LOCK@POSITION.
#[derive(Clone, Debug)]
pub(super) struct LockFence {
    pub(super) lock: String,
    pub(super) fence: Position,
}

pub(super) fn parse_fence(text: &str) -> Result<LockFence, String> {
    let parsed = text.rsplit_once('@').and_then(|(lock, fence)| {
        let fence = Position(fence.parse().ok()?);
        let lock = lock.to_owned();
        Some(LockFence { lock, fence })
    });
    parsed.ok_or_else(|| "expected LOCK@POSITION, as `milonga lock acquire` prints it".to_owned())
}

/// Parses a fence, given alone or as LOCK@POSITION.
fn parse_fence_position(text: &str) -> Result<u64, &'static str> {
    let position = text.rsplit_once('@').map_or(text, |(_, position)| position);
    let parsed = position.parse();
    parsed.map_err(|_| "expected a fence, as `milonga lock acquire` prints it, e.g. 4711")
}

impl LockFence {
    pub(super) async fn open(&self, objects: &Objects) -> Outcome<Lock> {
        find_lock(objects, &self.lock).await
    }
}
