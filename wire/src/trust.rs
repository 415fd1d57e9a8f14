//! The trust record: the part of a layout that says which certificates the cluster accepts.
//!
//! Pure data and look-ups. `trust/changes.rs` has its changes, and `milonga-host` applies it to the
//! certificates of peers (`trust.rs`).
//!
//! - TRUST-1 A retired authority stays retired, and the current one is not retired.
//! - TRUST-2 A revocation names a public key, not a certificate. The holder of a certificate can
//!   change its fingerprint, since an ECDSA signature has two valid forms.

mod changes;
mod issued;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::changes::{HeldCertificate, TrustChangeError};
pub use self::issued::IssuedCertificate;
use crate::limits::{AUTHORITIES_MAX, MACHINES_MAX, RETIRED_MAX, REVOKED_MAX};
use crate::{ContentDigest, MachineTable, ServerName};

/// Replacements that the directory of a machine may have missed. The others show it a certificate
/// of each authority since, and one of the first: Java's clients accept a chain of ten.
const MISSED_MAX: usize = 8;

/// The SHA-256 of a public key with its algorithm, in DER.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct KeyDigest(pub [u8; 32]);

impl KeyDigest {
    /// The digest of `public_key`.
    pub fn of(public_key: &[u8]) -> Self {
        Self(ContentDigest::of_record(public_key).0)
    }
}

/// Shows the first eight bytes, which tell keys apart for people.
impl fmt::Display for KeyDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut first = self.0.iter().take(8);
        first.try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The exceptions to the rule that `ca.pem` vouches for all that it has signed. Times are seconds
/// since 1970.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TrustRecord {
    /// Rises with each change.
    pub version: u64,
    /// The authorities whose keys the machines hold, oldest first. The last is the current one.
    /// Empty until the first replacement.
    pub authorities: Vec<AuthorityEntry>,
    /// The keys of all authorities that no longer vouch for a certificate.
    pub retired: Vec<KeyDigest>,
    /// True if the machines must make a new authority.
    pub is_replacement_due: bool,
    /// The key of each machine, as it has reported it.
    pub pins: Vec<PinnedKey>,
    /// The keys that members had before, oldest first. A machine may still show one: it has crashed
    /// before it learnt of its new pin, or runs from an older copy of its directory.
    pub former_pins: Vec<PinnedKey>,
    /// The machines that have issued more certificates than the record has room for. The present
    /// replacement waits for an admin, since its end will lock some clients out.
    pub overflowing: Vec<ServerName>,
    /// Dead machines that have lost their access before their removal could finish.
    pub locked_out: Vec<ServerName>,
    /// The certificates that are refused, whichever authority has issued them.
    pub revoked: Vec<Revocation>,
    /// The valid certificates that the machines have issued for clients. Only a layout has them,
    /// from [`FeatureLevel::ISSUED_CERTIFICATES`](crate::FeatureLevel::ISSUED_CERTIFICATES) on: no
    /// check of a peer needs them.
    #[serde(skip)] // Encoded by `versioned.rs`.
    pub issued: Vec<IssuedCertificate>,
}

/// An authority whose key the machines hold.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct AuthorityEntry {
    /// Its certificate, in DER.
    pub certificate: Vec<u8>,
    /// Its key.
    pub key: KeyDigest,
    /// Its certificates that stay valid once it is retired. The first authority also has those of
    /// the authorities that the record no longer lists.
    pub kept: Vec<KeptCertificate>,
}

/// A certificate that outlives its authority.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct KeptCertificate {
    /// The SHA-256 of the whole certificate: the authority's key can give any role to a known key.
    pub fingerprint: ContentDigest,
    /// The end of its validity.
    pub not_after: i64,
    /// The machine that has issued it. None once that was removed: the entry then ends with the
    /// replacement that follows.
    pub by: Option<ServerName>,
}

/// The key with which a machine proves itself, also after a replacement that it has missed.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PinnedKey {
    /// The machine.
    pub machine: ServerName,
    /// The key in its certificate, or the one that it takes once that is pinned.
    pub key: KeyDigest,
    /// A time by which that certificate has expired.
    pub not_after: i64,
    /// The authority with which it issues certificates; none if its own comes from outside.
    pub authority: Option<KeyDigest>,
}

/// A certificate that was revoked (TRUST-2).
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Revocation {
    /// The key in the certificate.
    pub key: KeyDigest,
    /// Its role and name, for display only.
    pub holder: String,
    /// The end of its validity.
    pub not_after: i64,
}

impl TrustRecord {
    /// The authority that issues certificates, if the first one was ever replaced.
    pub fn current(&self) -> Option<&AuthorityEntry> {
        self.authorities.last()
    }

    /// The authorities that the current one has replaced, oldest first.
    pub fn former(&self) -> &[AuthorityEntry] {
        self.authorities.split_last().map_or(&[], |(_, rest)| rest)
    }

    /// True if the authority with `key` is retired.
    pub fn is_retired(&self, key: KeyDigest) -> bool {
        self.retired.contains(&key)
    }

    /// True if the certificates with `key` are revoked.
    pub fn is_revoked(&self, key: KeyDigest) -> bool {
        self.revoked.iter().any(|it| it.key == key)
    }

    /// True if the certificate with `fingerprint` outlives its authority.
    pub fn keeps(&self, fingerprint: ContentDigest) -> bool {
        let mut kept = self.authorities.iter().flat_map(|it| &it.kept);
        kept.any(|it| it.fingerprint == fingerprint)
    }

    /// The pinned key of `machine`.
    pub fn pin_of(&self, machine: &ServerName) -> Option<&PinnedKey> {
        self.pins.iter().find(|pin| pin.machine == *machine)
    }

    /// True if `key` is the pinned key of `machine`, or a former one.
    pub fn is_key_of(&self, machine: &ServerName, key: KeyDigest) -> bool {
        let mut all = self.pins.iter().chain(&self.former_pins);
        all.any(|pin| pin.machine == *machine && pin.key == key)
    }

    /// True if any machine has reported that it holds the key of an authority.
    pub fn has_key_holders(&self) -> bool {
        self.pins.iter().any(|pin| pin.authority.is_some())
    }

    /// True from the request for a replacement until the former authorities are retired.
    pub fn is_replacing(&self) -> bool {
        self.is_replacement_due || self.former().iter().any(|it| !self.is_retired(it.key))
    }

    /// The members of `machines` that have not reported the current authority, but must.
    pub fn lagging<'a>(&self, machines: &'a MachineTable) -> Vec<&'a ServerName> {
        let Some(current) = self.current() else {
            return vec![];
        };
        let is_ahead = |pin: &PinnedKey| pin.authority.is_none_or(|key| key == current.key);

        let names = machines.members().map(|machine| &machine.name);
        names
            .filter(|name| !self.locked_out.contains(name))
            .filter(|name| !self.pin_of(name).is_some_and(is_ahead))
            .collect()
    }

    /// The authorities that must each certify a machine, oldest first. Clients may know only the
    /// first one. A machine that was down, or that comes back from an older copy of its directory,
    /// trusts only the one that was current then.
    pub fn certifiers(&self) -> Vec<&AuthorityEntry> {
        let Some((first, later)) = self.authorities.split_first() else {
            return vec![];
        };
        let from = later.len().saturating_sub(MISSED_MAX + 1);
        [first].into_iter().chain(&later[from..]).collect()
    }

    /// The index of the oldest authority that is not retired, or that a machine issues with.
    fn oldest_in_use(&self) -> usize {
        let is_in_use = |entry: &AuthorityEntry| {
            let mut pins = self.pins.iter().chain(&self.former_pins);
            !self.is_retired(entry.key) || pins.any(|pin| pin.authority == Some(entry.key))
        };
        self.authorities.iter().position(is_in_use).unwrap_or(0)
    }

    /// Checks TRUST-1, and the limits that a change can exceed.
    ///
    /// # Errors
    /// The first violation.
    pub fn validate(&self) -> Result<(), TrustChangeError> {
        if self.current().is_some_and(|it| self.is_retired(it.key)) {
            Err(TrustChangeError::AlreadyRetired)
        } else if self.authorities.len() > AUTHORITIES_MAX {
            Err(TrustChangeError::TooManyAuthorities)
        } else if self.retired.len() + self.former().len() > RETIRED_MAX {
            Err(TrustChangeError::TooManyReplacements)
        } else if self.revoked.len() > REVOKED_MAX + MACHINES_MAX {
            // The room above the limit of `revoke` is for machines that are removed.
            Err(TrustChangeError::TooManyRevocations)
        } else {
            Ok(())
        }
    }
}
