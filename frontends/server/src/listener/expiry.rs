//! Warnings and metrics for the expiry of a port's own certificate, as for those of the cluster.

use std::sync::atomic::{AtomicI64, Ordering};

use x509_parser::certificate::X509Certificate;

const DAY_SECONDS: i64 = 86_400;

/// The expiry of one certificate. Times are seconds since 1970.
#[derive(Clone, Copy)]
pub(super) struct CertificateExpiry {
    not_before: i64,
    not_after: i64,
}

impl CertificateExpiry {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Self {
        Self {
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
        }
    }

    /// Updates the metrics, and warns once a day when a renewal is due.
    #[allow(clippy::cast_precision_loss, reason = "these are seconds")]
    pub(super) fn report(self, name: &str, now: i64, warned_day: &AtomicI64) {
        let labels = [("name", name.to_owned())];
        metrics::gauge!("milonga_certificate_expiry_timestamp_seconds", &labels)
            .set(self.not_after as f64);
        metrics::gauge!("milonga_certificate_notice_seconds", &labels)
            .set(self.notice_seconds() as f64);

        if self.claim_warning(now, warned_day) {
            let days = (self.not_after - now).max(0) / DAY_SECONDS;
            tracing::warn!(
                name,
                days,
                "the certificate expires soon; replace the files of --tls-cert and --tls-key; no restart is needed"
            );
        }
    }

    fn claim_warning(self, now: i64, warned_day: &AtomicI64) -> bool {
        let today = now / DAY_SECONDS;
        self.not_after - now < self.notice_seconds()
            && warned_day.swap(today, Ordering::Relaxed) != today
    }

    fn notice_seconds(self) -> i64 {
        (14 * DAY_SECONDS).min((self.not_after - self.not_before) / 3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_come_daily_in_the_last_two_weeks_or_the_last_third() {
        for (lifetime_days, first_day) in [(90, 76), (9, 6)] {
            let not_after = lifetime_days * DAY_SECONDS;
            let expiry = CertificateExpiry {
                not_before: 0,
                not_after,
            };
            let warned_day = AtomicI64::new(0);

            let warnings = (0..not_after)
                .step_by(3_600)
                .filter(|it| expiry.claim_warning(*it, &warned_day));

            assert!(
                warnings
                    .map(|it| it / DAY_SECONDS)
                    .eq(first_day..lifetime_days)
            );
        }
    }
}
