//! Meters of rounds.
//!
//! BENCH-2: a round has a window, and an operation counts if it ends inside. The window of a round
//! with a fixed number of operations ends with the last of them.

use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Host, Moment};
use tokio::sync::mpsc;

/// Largest latency in the histogram, in nanoseconds.
const NANOS_MAX: u64 = 86_400_000_000_000;
/// Operations between two measurements of CPU time.
const CPU_EVERY: u64 = 256;

/// Length and rate of a round.
#[derive(Copy, Clone, Debug)]
pub(crate) struct RoundPlan {
    /// Time before the window.
    pub(crate) warm_up: Duration,
    /// Length of the window.
    pub(crate) lasts: Duration,
    /// Number of operations, instead of a length.
    pub(crate) operations: Option<u64>,
    /// Operations due per second, even if earlier ones are still running (BENCH-4).
    pub(crate) rate: Option<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct RoundSample {
    pub(crate) operations: u64,
    /// Operations inside and outside the window.
    pub(crate) all: u64,
    pub(crate) errors: u64,
    pub(crate) seconds: f64,
    /// CPU time of this process inside the window.
    pub(crate) cpu: Duration,
    /// Operations during that CPU time.
    pub(crate) cpu_ends: u64,
    /// Latencies in nanoseconds.
    pub(crate) latency: Histogram<u64>,
}

/// Measures a single run of `work` over `operations` records.
pub(crate) async fn measure_once<E>(
    clock: &Clock,
    operations: u64,
    work: impl Future<Output = Result<(), E>>,
) -> Result<RoundSample, E> {
    let began = clock.now();
    let cpu = processor_time();
    work.await?;
    let took = clock.now().since(began);
    let mut sample = RoundSample {
        operations,
        all: operations,
        seconds: took.as_secs_f64(),
        cpu: processor_time().saturating_sub(cpu),
        cpu_ends: operations,
        ..RoundSample::empty()
    };
    sample.latency.saturating_record(took.as_nanos() as u64);
    Ok(sample)
}

impl RoundSample {
    pub(crate) fn empty() -> Self {
        let latency = Histogram::new_with_bounds(1, NANOS_MAX, 3);
        Self {
            operations: 0,
            all: 0,
            errors: 0,
            seconds: 0.0,
            cpu: Duration::ZERO,
            cpu_ends: 0,
            latency: latency.expect("the bounds are in order"),
        }
    }

    /// CPU time of this process per operation, in microseconds.
    pub(crate) fn cpu_us(&self) -> f64 {
        micros_each(self.cpu, self.cpu_ends)
    }

    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn per_second(&self) -> f64 {
        if self.seconds > 0.0 {
            self.operations as f64 / self.seconds
        } else {
            0.0
        }
    }
}

/// Divides `spent` by `count`, in microseconds.
#[allow(clippy::cast_precision_loss)]
pub(crate) fn micros_each(spent: Duration, count: u64) -> f64 {
    spent.as_secs_f64() * 1e6 / count.max(1) as f64
}

#[derive(Debug)]
pub(crate) struct Meter {
    clock: Clock,
    from: Moment,
    until: Moment,
    by_count: bool,
    state: Mutex<MeterState>,
}

#[derive(Debug)]
struct MeterState {
    /// Operations still to start, if their number is fixed.
    left: u64,
    last: Moment,
    /// CPU time at the first and the last measurement inside the window.
    cpu: Option<(Duration, Duration)>,
    ends: u64,
    /// Without its times.
    sample: RoundSample,
}

impl Meter {
    pub(crate) fn start(clock: &Clock, plan: RoundPlan) -> Arc<Self> {
        const FAR: Duration = Duration::from_hours(24);
        let from = clock.now().plus(plan.warm_up);
        let lasts = plan.operations.map_or(plan.lasts, |_| FAR);
        Arc::new(Self {
            clock: clock.clone(),
            from,
            until: from.plus(lasts),
            by_count: plan.operations.is_some(),
            state: Mutex::new(MeterState {
                left: plan.operations.unwrap_or(u64::MAX),
                last: from,
                cpu: None,
                ends: 0,
                sample: RoundSample::empty(),
            }),
        })
    }

    /// Starts an operation at `now`; `None` if the round is over.
    pub(crate) fn begin(&self, now: Moment) -> Option<Moment> {
        if now >= self.until {
            return None;
        }
        if self.by_count && now >= self.from {
            let mut state = self.state.lock();
            state.left = state.left.checked_sub(1)?;
        }
        Some(now)
    }

    /// Counts the end of an operation, and returns its time.
    pub(crate) fn end(&self, began: Moment, succeeded: bool) -> Moment {
        let now = self.clock.now();
        let counted = if self.by_count { began } else { now };
        let mut state = self.state.lock();
        state.sample.all += u64::from(succeeded);
        if counted < self.from || now >= self.until {
            return now;
        }
        state.last = state.last.max(now);
        // Reading the CPU time costs as much as a small operation, so do it rarely.
        if state.ends.is_multiple_of(CPU_EVERY) {
            let cpu = processor_time();
            state.cpu = Some((state.cpu.map_or(cpu, |(first, _)| first), cpu));
            state.sample.cpu_ends = state.ends;
        }
        state.ends += 1;
        if succeeded {
            state.sample.operations += 1;
            let nanos = now.since(began).as_nanos() as u64;
            state.sample.latency.saturating_record(nanos.max(1));
        } else {
            state.sample.errors += 1;
        }
        now
    }

    pub(crate) fn sample(&self) -> RoundSample {
        let state = self.state.lock();
        let until = if self.by_count {
            state.last
        } else {
            self.until
        };
        let cpu = state.cpu.map(|(first, last)| last.saturating_sub(first));
        RoundSample {
            seconds: until.since(self.from).as_secs_f64(),
            cpu: cpu.unwrap_or_default(),
            ..state.sample.clone()
        }
    }
}

/// BENCH-1, BENCH-4: runs `operation` repeatedly in `concurrency` tasks until the round ends.
///
/// `operation` receives the number of its task and returns whether it succeeded.
pub(crate) async fn repeat<F, O>(
    host: &Host,
    concurrency: u32,
    plan: RoundPlan,
    operation: O,
) -> RoundSample
where
    F: Future<Output = bool> + Send + 'static,
    O: Fn(u32) -> F + Clone + Send + 'static,
{
    // Pause after an error, since a cluster can refuse requests very fast.
    const AFTER_ERROR: Duration = Duration::from_millis(5);
    let meter = Meter::start(&host.clock, plan);
    let (running, mut ended) = mpsc::channel::<()>(1);
    for number in 0..concurrency {
        let meter = meter.clone();
        let running = running.clone();
        let operation = operation.clone();
        let clock = host.clock.clone();
        let mut schedule = plan.rate.map(|rate| {
            let every = Duration::from_secs(1) * concurrency / rate;
            let first = clock.now().plus(every * number / concurrency);
            Schedule { next: first, every }
        });
        host.tasks.spawn(async move {
            let mut now = clock.now();
            // An interrupted benchmark drops the receiver.
            while !running.is_closed() {
                if let Some(schedule) = &mut schedule {
                    if now >= meter.until {
                        break;
                    }
                    now = schedule.due(&clock, now).await;
                }
                let Some(began) = meter.begin(now) else { break };
                let succeeded = operation(number).await;
                now = meter.end(began, succeeded);
                if !succeeded && schedule.is_none() {
                    clock.sleep(AFTER_ERROR).await;
                    now = clock.now();
                }
            }
            drop(running);
        });
    }
    drop(running);
    // No message is ever sent: the channel closes when the last task ends.
    ended.recv().await;
    meter.sample()
}

struct Schedule {
    next: Moment,
    every: Duration,
}

impl Schedule {
    /// Start of the next operation's latency: its due time if the task is late, otherwise the time
    /// at which the task wakes up, since a late wake-up says nothing about the cluster.
    async fn due(&mut self, clock: &Clock, now: Moment) -> Moment {
        let due = self.next;
        self.next = due.plus(self.every);
        if due <= now {
            return due;
        }
        clock.sleep(due.since(now)).await;
        clock.now()
    }
}

/// CPU time of all threads of this process.
pub(crate) fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = Duration::from_secs(time.tv_sec.unsigned_abs());
    seconds.saturating_add(Duration::from_nanos(time.tv_nsec.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use milonga_host::{Random, Tasks};

    use super::*;

    struct Nowhere;

    impl milonga_host::Network for Nowhere {
        fn call<'a>(
            &'a self,
            _: &'a milonga_host::Peer,
            _: milonga_host::net::NetworkRequest,
            _: Duration,
        ) -> milonga_host::BoxFuture<
            'a,
            Result<milonga_host::net::NetworkResponse, milonga_host::CallError>,
        > {
            unreachable!("no call is made")
        }
    }

    fn host() -> Host {
        Host {
            net: Arc::new(Nowhere),
            clock: Clock::real(),
            random: Random::seeded(1),
            tasks: Tasks::new(),
            cache: None,
        }
    }

    async fn loop_of(host: &Host, plan: RoundPlan, milliseconds: u64) -> (RoundSample, u64) {
        let begun = Arc::new(AtomicU64::new(0));
        let clock = host.clock.clone();
        let count = begun.clone();
        let sample = repeat(host, 4, plan, move |_| {
            let clock = clock.clone();
            let count = count.clone();
            async move {
                count.fetch_add(1, Ordering::Relaxed);
                clock.sleep(Duration::from_millis(milliseconds)).await;
                true
            }
        })
        .await;
        (sample, begun.load(Ordering::Relaxed))
    }

    /// BENCH-2: counting operations outside the window would make a short round look like a long
    /// one.
    #[tokio::test(start_paused = true)]
    async fn only_what_ends_inside_the_window_counts() {
        let plan = RoundPlan {
            warm_up: Duration::from_millis(95),
            lasts: Duration::from_secs(1),
            operations: None,
            rate: None,
        };
        let (sample, begun) = loop_of(&host(), plan, 10).await;
        assert_eq!(sample.all, begun);

        assert_eq!(sample.operations, 4 * 100);
        assert_eq!(begun, 4 * 110);
        assert!((sample.per_second() - 400.0).abs() < 1.0);
        assert!(
            sample.latency.min() >= 9_900_000,
            "{}",
            sample.latency.min()
        );
    }

    /// BENCH-2.
    #[tokio::test(start_paused = true)]
    async fn a_round_by_count_ends_with_the_last_of_them() {
        let plan = RoundPlan {
            warm_up: Duration::from_millis(95),
            lasts: Duration::ZERO,
            operations: Some(50),
            rate: None,
        };
        let (sample, _) = loop_of(&host(), plan, 10).await;

        assert_eq!(sample.operations, 50);
        assert!(
            sample.seconds > 0.12 && sample.seconds < 0.15,
            "{}",
            sample.seconds
        );
    }

    /// BENCH-2: a cluster that fails fast must not look fast.
    #[tokio::test(start_paused = true)]
    async fn what_fails_is_an_error_and_no_operation() {
        let plan = RoundPlan {
            warm_up: Duration::ZERO,
            lasts: Duration::from_millis(100),
            operations: None,
            rate: None,
        };
        let sample = repeat(&host(), 1, plan, |_| async { false }).await;

        assert_eq!(sample.operations, 0);
        assert!(
            sample.errors > 1 && sample.errors < 100,
            "{}",
            sample.errors
        );
    }

    /// BENCH-4: four tasks take 10 ms per operation. At 200 per second they keep up; at 800, twice
    /// their capacity, delays accumulate from the start.
    #[tokio::test(start_paused = true)]
    async fn latency_counts_from_when_an_operation_was_due() {
        let plan = |rate| RoundPlan {
            warm_up: Duration::ZERO,
            lasts: Duration::from_secs(1),
            operations: None,
            rate: Some(rate),
        };
        let (calm, _) = loop_of(&host(), plan(200), 10).await;
        let (late, _) = loop_of(&host(), plan(800), 10).await;

        assert!(
            (198..=200).contains(&calm.operations),
            "{}",
            calm.operations
        );
        assert!(calm.latency.max() < 12_000_000, "{}", calm.latency.max());
        assert!(
            (390..=400).contains(&late.operations),
            "{}",
            late.operations
        );
        assert!(late.latency.max() > 450_000_000, "{}", late.latency.max());
    }
}
