//! Reports to systemd, if it has started this process.

use milonga_host::Host;
use sd_notify::NotifyState;

pub(crate) fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "systemd cannot be notified");
    }
}

/// Reports that the process serves, and from now on that it is alive.
pub(crate) fn report_started(host: &Host) {
    notify(&[NotifyState::Ready]);
    if let Some(within) = sd_notify::watchdog_enabled() {
        let clock = host.clock.clone();
        host.tasks.spawn(async move {
            loop {
                clock.sleep(within / 3).await;
                notify(&[NotifyState::Watchdog]);
            }
        });
    }
}
