//! Resource usage of this process, as metrics with the standard names of Prometheus clients.
//!
//! Read from `/proc/self`; the metrics are absent without it.

use metrics::{describe_gauge, gauge};
use milonga_host::Clock;
use procfs::WithCurrentSystemInfo;
use procfs::process::Process;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Registers the metrics and their start time. Call it at startup.
#[allow(clippy::cast_precision_loss)]
pub(super) fn describe() {
    for (name, meaning) in [
        ("process_cpu_seconds_total", "Processor time spent."),
        ("process_open_fds", "File descriptors in use."),
        ("process_max_fds", "Maximum file descriptors."),
        ("process_virtual_memory_bytes", "Address space in use."),
        ("process_resident_memory_bytes", "Memory in use."),
        ("process_threads", "Threads."),
        (
            "process_start_time_seconds",
            "Start time, since the Unix epoch.",
        ),
    ] {
        describe_gauge!(name, meaning);
    }
    gauge!("process_start_time_seconds").set(Clock::real().wall_ms() as f64 / 1e3);
}

#[allow(clippy::cast_precision_loss)]
pub(super) fn collect() {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    gauge!("process_cpu_seconds_total").set(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    if let Some(most) = getrlimit(Resource::Nofile).current {
        gauge!("process_max_fds").set(most as f64);
    }
    let Ok(own) = Process::myself() else { return };
    if let Ok(count) = own.fd_count() {
        gauge!("process_open_fds").set(count as f64);
    }
    if let Ok(stat) = own.stat() {
        gauge!("process_threads").set(stat.num_threads as f64);
        gauge!("process_virtual_memory_bytes").set(stat.vsize as f64);
        gauge!("process_resident_memory_bytes").set(stat.rss_bytes().get() as f64);
    }
}
