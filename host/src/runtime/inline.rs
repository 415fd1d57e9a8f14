//! Brief blocking work on the thread that also serves the network.
//!
//! ```text
//! owner     tasks │ job │ tasks │ job, which the disk holds up … │ tasks
//! standby                       ╰─ timer ─▶ tasks …………………………………╯
//! ```
//! Handing a small commit to another thread and back takes two wake-ups, which cost a third as much
//! as the commit. So the owner of the runtime leaves it, runs the job, and returns. Tokio lets any
//! thread drive a runtime that no other drives.
//!
//! - INLINE-1 A job holds up spawned tasks for [`TAKE_OVER_AFTER`] at most. It does hold up the
//!   future that the owner runs.

use std::future::{Future, poll_fn};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use std::{io, thread};

use futures_util::future::Either;
use futures_util::task::AtomicWaker;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::runtime::Runtime;

use crate::sync::{Mutex, watch};

/// Far below the time after which clients suspect a silent server (QUIC-4).
const TAKE_OVER_AFTER: Duration = Duration::from_millis(10);

type BlockingJob = Box<dyn FnOnce() + Send>;

/// Takes blocking jobs for the thread of a runtime. See [`crate::Runtime::block_on_with`].
#[derive(Clone)]
pub struct InlineJobs(Arc<JobSlot>);

struct JobSlot {
    next: Mutex<Option<BlockingJob>>,
    owner: AtomicWaker,
    phase: watch::Sender<OwnerPhase>,
    /// Wakes the standby. Setting and clearing it wakes no thread.
    timer: OwnedFd,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum OwnerPhase {
    Tasks,
    Job,
    Ended,
}

/// Ends the standby, also after a panic of the owner.
struct StandbyGuard<'a>(&'a JobSlot);

impl InlineJobs {
    /// Makes a place for one job at a time.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(JobSlot {
            next: Mutex::default(),
            owner: AtomicWaker::new(),
            phase: watch::Sender::new(OwnerPhase::Tasks),
            timer: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
        })))
    }

    /// Has `job` run after the tasks that are ready. Returns false, and drops it, if another job
    /// waits or runs.
    pub fn offer(&self, job: impl FnOnce() + Send + 'static) -> bool {
        let mut next = self.0.next.lock();
        let is_free = next.is_none() && *self.0.phase.borrow() == OwnerPhase::Tasks;
        if is_free {
            *next = Some(Box::new(job));
            self.0.owner.wake();
        }
        is_free
    }

    pub(super) fn run<F: Future>(&self, runtime: &Runtime, future: F) -> io::Result<F::Output> {
        let slot = &*self.0;
        thread::scope(|scope| {
            let standby = thread::Builder::new().name("standby".to_owned());
            standby.spawn_scoped(scope, || slot.stand_by(runtime))?;
            let _guard = StandbyGuard(slot);
            let _inside = runtime.enter();
            let mut future = pin!(future);
            loop {
                let next = runtime.block_on(poll_fn(|context| {
                    if let Poll::Ready(output) = future.as_mut().poll(context) {
                        return Poll::Ready(Either::Left(output));
                    }
                    slot.owner.register(context.waker());
                    slot.next
                        .lock()
                        .take()
                        .map_or(Poll::Pending, |it| Poll::Ready(Either::Right(it)))
                }));
                match next {
                    Either::Left(output) => return Ok(output),
                    Either::Right(job) => {
                        slot.enter(OwnerPhase::Job, TAKE_OVER_AFTER);
                        job();
                        slot.enter(OwnerPhase::Tasks, Duration::ZERO);
                    }
                }
            }
        })
    }
}

impl JobSlot {
    /// Wakes the standby after `time`, or not at all if that is zero.
    fn enter(&self, phase: OwnerPhase, time: Duration) {
        self.phase.send_replace(phase);
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: time.try_into().expect("it is short"),
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)
            .expect("the timer and its time are valid");
    }

    fn stand_by(&self, runtime: &Runtime) {
        let mut phase = self.phase.subscribe();
        while *phase.borrow() != OwnerPhase::Ended {
            // After a signal, this merely looks too early.
            let _ = rustix::io::read(&self.timer, &mut [0; 8]);
            let _ = runtime.block_on(phase.wait_for(|it| *it != OwnerPhase::Job));
        }
    }
}

impl Drop for StandbyGuard<'_> {
    fn drop(&mut self) {
        self.0.enter(OwnerPhase::Ended, Duration::from_nanos(1));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use tokio::sync::oneshot;

    use super::*;

    /// INLINE-1. Each job ends only after a task has run.
    #[test]
    fn tasks_go_on_while_a_job_blocks_the_thread_of_their_runtime() {
        let jobs = InlineJobs::new().unwrap();
        let work = async {
            for _ in 0..3 {
                let (done, has_ended) = oneshot::channel();
                let others = jobs.clone();
                assert!(jobs.offer(move || {
                    let (go_on, may_go_on) = channel();
                    tokio::spawn(async move { go_on.send(others.offer(|| ())) });
                    let took_another = may_go_on.recv_timeout(Duration::from_secs(60));
                    done.send((thread::current().id(), took_another)).unwrap();
                }));

                assert_eq!(
                    has_ended.await.unwrap(),
                    (thread::current().id(), Ok(false))
                );
            }
        };
        crate::Runtime::new()
            .unwrap()
            .block_on_with(&jobs, work)
            .unwrap();
    }
}
