//! The list of the certificates that the machines have issued for clients. Pure.
//!
//! - TRUST-11 A listed certificate outlives its authority and the machine that has issued it. Only
//!   a revocation, its expiry, or the end of all trust in former authorities ends it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{HeldCertificate, KeyDigest, Revocation, TrustRecord};
use crate::limits::ISSUED_MAX;
use crate::{MachineTable, Role, ServerName};

/// A certificate that a machine has issued for a client.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    /// Its fingerprint, its authority and the end of its validity.
    pub held: HeldCertificate,
    /// The key in it.
    pub key: KeyDigest,
    /// The role of its holder.
    pub role: Role,
    /// The name of its holder.
    pub name: ServerName,
    /// The machine that has issued it.
    pub by: ServerName,
}

impl IssuedCertificate {
    /// The entry that revokes it.
    pub fn revocation(&self) -> Revocation {
        Revocation {
            key: self.key,
            holder: format!("{} {}", self.role, self.name),
            not_after: self.held.not_after,
        }
    }
}

impl TrustRecord {
    /// True if the cluster accepts `certificate` at `now`, in seconds since 1970.
    pub fn accepts_issued(&self, certificate: &IssuedCertificate, now: i64) -> bool {
        let held = certificate.held;
        held.not_after >= now
            && (!self.is_retired(held.authority) || self.keeps(held.fingerprint))
            && !self.is_revoked(certificate.key)
    }

    /// The `certificates` that are accepted at `now`, and that the list lacks and has room for.
    pub fn unlisted(&self, certificates: &[IssuedCertificate], now: i64) -> Vec<IssuedCertificate> {
        let listed: BTreeSet<_> = self
            .issued
            .iter()
            .map(|one| one.held.fingerprint.0)
            .collect();
        let unlisted = certificates.iter().filter(|certificate| {
            !listed.contains(&certificate.held.fingerprint.0)
                && self.accepts_issued(certificate, now)
                && !self.locked_out.contains(&certificate.by)
        });
        let room = ISSUED_MAX.saturating_sub(self.issued.len());
        unlisted.take(room).cloned().collect()
    }

    /// Adds the [unlisted](Self::unlisted) certificates that members of `machines` have issued.
    pub fn list_issued(
        &mut self,
        certificates: &[IssuedCertificate],
        now: i64,
        machines: &MachineTable,
    ) {
        let mut unlisted = self.unlisted(certificates, now);
        unlisted.retain(|one| machines.members().any(|member| member.name == one.by));
        self.issued.extend(unlisted);
    }

    /// The listed certificates that no member has reported as kept (TRUST-11).
    pub(super) fn unkept_issued(&self) -> Vec<HeldCertificate> {
        let mut unkept = vec![];
        for IssuedCertificate { held, .. } in &self.issued {
            let entries = self.authorities.iter().flat_map(|authority| {
                let kept = authority.kept.iter();
                let own = kept.filter(|kept| kept.fingerprint == held.fingerprint);
                own.map(|kept| (authority.key, kept.by.is_some()))
            });
            match entries.max_by_key(|(_, is_reported)| *is_reported) {
                Some((_, true)) => {}
                // The first authority has taken over the certificates of those that were dropped.
                Some((authority, false)) => unkept.push(HeldCertificate { authority, ..*held }),
                None => unkept.push(*held),
            }
        }
        unkept
    }
}
