//! Short scheduling slices for threads that serve the network or the disk.
//!
//! On a busy processor, a thread that wakes up after I/O waits for the current thread's slice to
//! end: milliseconds, after I/O that took a tenth of one. A thread with a short slice is scheduled
//! sooner. It gets no larger share of the processor and needs no privilege (Linux 6.12 and later;
//! no effect before).

/// 100 µs, the time for one batch of requests.
const SLICE_NANOS: u64 = 100_000;

/// Requests a short slice for the calling thread and those it starts later. Its policy and its
/// nice value stay. Errors are ignored: only speed is lost.
pub fn ask_for_short_slice() {
    let _ = set_slice(SLICE_NANOS);
}

/// Neither the standard library nor `rustix` has a safe wrapper for this call.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn set_slice(nanos: u64) -> bool {
    let Ok(nice) = rustix::process::getpriority_process(None) else {
        return false;
    };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: nanos,
        sched_deadline: 0,
        sched_period: 0,
    };
    let this_thread: libc::pid_t = 0;
    let no_flags: libc::c_uint = 0;
    // SAFETY: `sched_setattr` reads `attributes`, whose `size` is its own, and keeps no pointer to
    // it. It changes only the scheduling of the calling thread.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_sched_setattr,
            this_thread,
            &raw const attributes,
            no_flags,
        )
    };
    outcome == 0
}

#[cfg(not(target_os = "linux"))]
fn set_slice(_nanos: u64) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No privilege is needed. The effect is up to the kernel. Regression: the request undid
    /// `nice`.
    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_takes_the_request_and_keeps_the_nice_value() {
        std::thread::spawn(|| {
            let nice = rustix::process::nice(1).unwrap();
            assert!(set_slice(SLICE_NANOS));
            assert_eq!(rustix::process::getpriority_process(None), Ok(nice));
        })
        .join()
        .unwrap();
    }
}
