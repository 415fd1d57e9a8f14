//! The certificates of a machine that holds its cluster's authority: its own, and an admin's.
//!
//! Every such machine has the authority's key. So any of them can admit new ones, and each renews
//! its certificates alone, even after it was off for longer than they last. Their keys are made
//! here, and are never sent anywhere.

use std::path::{Path, PathBuf};

use milonga_certs::ClusterMember;
use milonga_client::ClusterConfig;
use milonga_host::certificates::{Certificate, read};
use milonga_host::{Clock, CredentialFiles, Credentials};
use milonga_wire::{Address, Role, ServerName, TrustRecord};

use crate::failure::Outcome;

/// Name of the admin's certificate.
pub(super) const ADMIN: &str = "admin";

/// Validity of an authority that machines make: a century. Every machine has its key, so an earlier
/// end would protect nothing, and would stop the cluster.
pub(super) const AUTHORITY_DAYS: u32 = 36_500;

/// The certificates in one directory.
#[derive(Clone, Debug)]
pub(super) struct OwnCertificates {
    pub(super) dir: PathBuf,
    pub(super) name: ServerName,
    /// Names and addresses by which clients of the front ends know the machine, in order.
    pub(super) hosts: Vec<String>,
}

impl OwnCertificates {
    pub(super) fn files(&self) -> CredentialFiles {
        files_of(&self.dir, self.name.as_str())
    }

    /// Takes the key that `record` has pinned and its current authority, if these are here. Then
    /// reissues the certificates that are missing, unusable, revoked, of other authorities, for
    /// other hosts, or in the last third of their validity. Returns true if it has issued any.
    pub(super) fn renew(&self, record: &TrustRecord, clock: &Clock) -> Outcome<bool> {
        let dir = &self.dir;
        milonga_certs::take_next_key(dir, &self.name, record)?;
        milonga_certs::adopt_authority(dir, record)?;
        let machine = ClusterMember {
            hosts: self.hosts.clone(),
            ..ClusterMember::new(Role::Machine, self.name.clone())
        };
        let admin = ClusterMember::new(Role::Admin, ADMIN.parse()?);

        let is_machine_due = !self
            .read_current(&machine, clock)
            .is_some_and(|(chain, _)| milonga_certs::is_fully_certified(dir, &chain, record));
        if is_machine_due {
            milonga_certs::certify_machine(dir, &machine, record, clock)?;
            tracing::info!(name = %machine.name, "issued a certificate");
        }

        let authority = read(&self.files().authorities, "")?;
        let is_admin_due = !self
            .read_current(&admin, clock)
            .is_some_and(|(pem, found)| {
                milonga_certs::has_issued(&authority, &pem) && !record.is_revoked(found.key())
            });
        if is_admin_due {
            milonga_certs::issue(dir, &admin, clock, milonga_certs::DAYS, true)?;
            tracing::info!(name = %admin.name, "issued a certificate");
        }
        Ok(is_machine_due || is_admin_due)
    }

    /// The text and contents of the certificate of `member`, if it is usable and not due.
    fn read_current(&self, member: &ClusterMember, clock: &Clock) -> Option<(String, Certificate)> {
        let files = files_of(&self.dir, member.name.as_str());
        let pem = read(&files.certificate, "").ok()?;
        let found = Certificate::from_pem(&pem).ok()?;

        let due = found.not_after - (found.not_after - found.not_before) / 3;
        let is_current = (clock.wall_ms() / 1_000).cast_signed() < due
            && member.hosts.iter().all(|host| found.hosts.contains(host))
            && Credentials::load(&files, clock).is_ok();
        is_current.then_some((pem, found))
    }
}

/// A cluster file with default timeouts, for the holder of `files`.
pub(super) fn client_config(layout: Vec<Address>, files: CredentialFiles) -> ClusterConfig {
    ClusterConfig {
        layout,
        ca: files.authorities,
        cert: files.certificate,
        key: files.key,
        deadline_ms: None,
        call_ms: None,
        return_after_ms: None,
    }
}

pub(super) fn files_of(dir: &Path, name: &str) -> CredentialFiles {
    CredentialFiles {
        certificate: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
        authorities: dir.join("ca.pem"),
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Random;

    use super::*;

    const DAY_MS: u64 = 86_400_000;
    const START_MS: u64 = 20_000 * DAY_MS;

    #[tokio::test(start_paused = true)]
    async fn certificates_are_renewed_in_time_and_after_any_absence() {
        let dir = tempfile::tempdir().unwrap();
        let at = |days| Clock::simulated(0, START_MS + days * DAY_MS);
        milonga_certs::create_authority(dir.path(), &at(0), &Random::real(), 9_000, false).unwrap();
        let mut own = OwnCertificates {
            dir: dir.path().to_owned(),
            name: "node-1".parse().unwrap(),
            hosts: vec!["db-1".to_owned()],
        };
        let record = TrustRecord::default();

        // The last of these days comes after a clock that was far ahead.
        for (day, is_due) in [
            (0, true),
            (240, false),
            (250, true),
            (2_000, true),
            (260, true),
        ] {
            assert_eq!(own.renew(&record, &at(day)).unwrap(), is_due, "day {day}");
            Credentials::load(&own.files(), &at(day)).unwrap();
            Credentials::load(&files_of(dir.path(), ADMIN), &at(day)).unwrap();
        }
        own.hosts.push("10.0.0.1".to_owned());
        assert!(own.renew(&record, &at(260)).unwrap());
        // A crash between a new key and its certificate.
        std::fs::copy(dir.path().join("admin.key"), own.files().key).unwrap();
        assert!(own.renew(&record, &at(260)).unwrap());
        assert!(!own.renew(&record, &at(260)).unwrap());
    }
}
