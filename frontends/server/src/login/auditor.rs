//! Writes the events of all protocols to the log of the process, and to its audit log.
//!
//! - AUTH-38 Each denial of a client that has proved its name is logged, or counted in a later
//!   line. The denials of one client use up no allowance of another.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Tasks, WeakTasks};
use milonga_objects::limits::{LimitError, RefusalObserver};

use super::audit::{AuditEvent, AuditSink};
use super::denials::{Denial, DenialPeriod, LIMIT_KIND, kind_words};

/// Time after which each client has a new allowance, and its suppressed denials are reported.
pub(super) const DENIAL_PERIOD: Duration = Duration::from_secs(10);

const DENIALS: &str = "milonga_denials_total";
const DENIED: &str = "permission denied";

/// The audit of one front end, or of the servers of one process.
pub struct Auditor {
    sink: Option<AuditSink>,
    clock: Clock,
    tasks: WeakTasks,
    period: Mutex<DenialPeriod>,
}

impl Auditor {
    /// Without a `sink`, events go only to the log of the process.
    pub fn new(sink: Option<AuditSink>, clock: &Clock, tasks: &Tasks) -> Arc<Self> {
        metrics::describe_counter!(DENIALS, "Denied operations, by the kind of their resource.");
        // A counter that appears with its first denial would show no increase.
        for kind in kind_words() {
            metrics::counter!(DENIALS, "kind" => kind).increment(0);
        }

        Arc::new(Self {
            sink,
            clock: clock.clone(),
            tasks: tasks.downgrade(),
            period: Mutex::default(),
        })
    }

    /// Logs an event without blocking. It applies no limit.
    pub fn record(&self, event: AuditEvent) {
        tracing::info!(
            target: "audit",
            name = event.name,
            address = event.address.map(tracing::field::display),
            does = event.does,
            resource = event.resource,
            refused = event.refused,
            suppressed = event.suppressed,
        );
        if let Some(sink) = &self.sink {
            sink(event);
        }
    }

    /// Counts a denial of the client `name`, and logs it within that client's allowance (AUTH-38).
    /// It must be called inside a runtime.
    pub fn deny(self: &Arc<Self>, name: &str, address: Option<IpAddr>, denial: Denial) {
        metrics::counter!(DENIALS, "kind" => denial.kind).increment(1);
        let (is_first, is_logged) = {
            let mut period = self.period.lock();
            (period.is_empty(), period.admit(name, address, &denial))
        };

        if is_first {
            let (auditor, clock) = (Arc::downgrade(self), self.clock.clone());
            self.tasks.spawn(async move {
                clock.sleep(DENIAL_PERIOD).await;
                if let Some(auditor) = auditor.upgrade() {
                    auditor.end_period();
                }
            });
        }
        if is_logged {
            let is_limit = denial.kind == LIMIT_KIND;
            self.record(AuditEvent {
                name: Some(name.to_owned()),
                address,
                does: denial.does.to_owned(),
                resource: Some(denial.resource),
                refused: Some(if is_limit { "limit reached" } else { DENIED }.to_owned()),
                suppressed: None,
            });
        }
    }

    fn end_period(&self) {
        let ended = std::mem::take(&mut *self.period.lock());
        for it in ended.into_suppressed() {
            self.record(AuditEvent {
                name: it.name,
                address: it.address,
                does: "further operations".to_owned(),
                resource: None,
                refused: Some(DENIED.to_owned()),
                suppressed: Some(it.count),
            });
        }
    }
}

impl RefusalObserver for Auditor {
    fn observe(self: Arc<Self>, refusal: &LimitError, address: Option<IpAddr>) {
        self.deny(&refusal.name, address, Denial::of_limit(refusal.limit));
    }
}

impl Drop for Auditor {
    fn drop(&mut self) {
        self.end_period();
    }
}

impl fmt::Debug for Auditor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auditor").finish_non_exhaustive()
    }
}
