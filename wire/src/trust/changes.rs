//! Changes of the trust record. Each is one term, and can be repeated.
//!
//! ```text
//! an admin asks, or a machine is removed ─▶ any machine adds a new authority
//!    ─▶ each fetches its key, and reports ─▶ the last report retires the former ones
//! ```
//!
//! - TRUST-3 A machine that leaves the cluster loses its key in the same term, and makes a
//!   replacement due. The certificates that it has issued end with that replacement, unless the
//!   record lists them (TRUST-11).
//! - TRUST-4 An authority is retired only when all machines have reported the certificates that
//!   they have issued with it, and the record keeps them all, unless an admin gives up waiting.
//! - TRUST-10 Whenever a member crashes, the record has the key that it will show at its return. A
//!   machine uses a new key only once that is pinned, and the former one stays until the machine
//!   has confirmed the change.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::{
    AuthorityEntry, KeptCertificate, KeyDigest, MISSED_MAX, PinnedKey, Revocation, TrustRecord,
};
use crate::limits::{AUTHORITIES_MAX, KEPT_MAX, RETIRED_MAX, REVOKED_MAX};
use crate::{ContentDigest, MachineState, MachineTable, ServerName};

/// Time for which an entry outlasts its certificate, for servers whose clocks run slow.
const EXPIRY_MARGIN_SECONDS: i64 = 86_400;

/// The reason why the trust record cannot change. Nothing changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum TrustChangeError {
    /// No machine holds the authority's key.
    #[error(
        "no machine holds the authority's key; replace it where it is kept, with `milonga certs rotate begin`"
    )]
    NoKeyHolder,
    /// The key is the present one of this machine.
    #[error(
        "this is the certificate of {0}, which is a member; use `milonga node remove {0}`, or give the machine another certificate first"
    )]
    KeyOfMember(ServerName),
    /// These machines have not confirmed that they use the current authority, and their new keys.
    #[error(
        "{} may still need a former authority; start or remove each, and try again",
        .0.join(", ")
    )]
    Lagging(Vec<String>),
    /// The new authority is one that was retired (TRUST-1).
    #[error("a retired authority cannot become the current one")]
    AlreadyRetired,
    /// The record has as many authorities as it may have.
    #[error(
        "the cluster keeps {AUTHORITIES_MAX} authorities, the limit; end the former ones with `milonga certs drop-former`"
    )]
    TooManyAuthorities,
    /// The record has as many retired keys as it may have.
    #[error(
        "the cluster remembers {RETIRED_MAX} authorities, the limit; restore a backup into a new cluster"
    )]
    TooManyReplacements,
    /// The record has as many revocations as it may have.
    #[error(
        "{REVOKED_MAX} certificates are revoked, the limit; wait until some expire, or replace the authority"
    )]
    TooManyRevocations,
}

/// A certificate that a machine has issued.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct HeldCertificate {
    /// The key of its authority.
    pub authority: KeyDigest,
    /// The SHA-256 of the certificate.
    pub fingerprint: ContentDigest,
    /// The end of its validity, in seconds since 1970.
    pub not_after: i64,
}

impl TrustRecord {
    /// Refuses the certificates with the key in `revocation`.
    ///
    /// # Errors
    /// [`TrustChangeError::KeyOfMember`] or [`TrustChangeError::TooManyRevocations`].
    pub fn revoke(&mut self, revocation: Revocation) -> Result<(), TrustChangeError> {
        if let Some(pin) = self.pins.iter().find(|pin| pin.key == revocation.key) {
            return Err(TrustChangeError::KeyOfMember(pin.machine.clone()));
        }

        let key = revocation.key;
        if let Some(earlier) = self.revoked.iter_mut().find(|other| other.key == key) {
            earlier.not_after = earlier.not_after.max(revocation.not_after);
        } else if self.revoked.len() < REVOKED_MAX {
            self.revoked.push(revocation);
        } else {
            return Err(TrustChangeError::TooManyRevocations);
        }
        self.issued.retain(|issued| issued.key != key);
        Ok(())
    }

    /// Asks the machines for a new authority.
    ///
    /// # Errors
    /// [`TrustChangeError::NoKeyHolder`], or the limit that a further authority would exceed.
    pub fn request_replacement(&mut self) -> Result<(), TrustChangeError> {
        if !self.has_key_holders() {
            return Err(TrustChangeError::NoKeyHolder);
        }
        if self.authorities.len() >= AUTHORITIES_MAX {
            return Err(TrustChangeError::TooManyAuthorities);
        }
        self.is_replacement_due = true;
        Ok(())
    }

    /// Makes `new` the current authority, if a replacement is due, and its `maker` has not left
    /// meanwhile. That machine has issued with `own`, which the record learns of at the first
    /// replacement.
    pub fn add_authority(
        &mut self,
        maker: &ServerName,
        own: &AuthorityEntry,
        new: &AuthorityEntry,
    ) {
        let is_known = self.authorities.iter().any(|it| it.key == new.key);
        if !self.is_replacement_due || is_known || self.pin_of(maker).is_none() {
            return;
        }

        self.is_replacement_due = false;
        if self.authorities.is_empty() {
            self.authorities.push(own.clone());
        }
        self.authorities.push(new.clone());
    }

    /// Notes the key of a machine, and keeps the certificates that it has `issued` with earlier
    /// authorities than its present one. The last report ends the replacement (TRUST-4).
    pub fn report(&mut self, pin: &PinnedKey, issued: &[HeldCertificate], machines: &MachineTable) {
        let is_member = machines.members().any(|it| it.name == pin.machine);
        if !is_member || self.locked_out.contains(&pin.machine) || self.is_too_late(pin) {
            return;
        }

        self.set_pin(pin);
        self.overflowing.retain(|name| *name != pin.machine);
        let has_room = self.keep(pin, issued) && self.keep(pin, &self.unkept_issued());
        if !has_room && self.is_replacing() {
            self.overflowing.push(pin.machine.clone());
        }

        if self.lagging(machines).is_empty() && self.overflowing.is_empty() {
            self.retire_former();
        }
    }

    /// True if `pin` has a new key, whose authority was retired meanwhile. A peer that knows of the
    /// retirement but not of the pin would refuse that key, and might be needed for a majority.
    fn is_too_late(&self, pin: &PinnedKey) -> bool {
        pin.authority.is_some_and(|key| self.is_retired(key))
            && self.pin_of(&pin.machine).is_some()
            && !self.is_key_of(&pin.machine, pin.key)
    }

    /// TRUST-10.
    fn set_pin(&mut self, pin: &PinnedKey) {
        let Some(present) = self.pins.iter_mut().find(|it| it.machine == pin.machine) else {
            return self.pins.push(pin.clone());
        };
        let earlier = std::mem::replace(present, pin.clone());

        let former = &mut self.former_pins;
        former.retain(|it| it.key != pin.key);
        // A certificate from outside does not depend on its pin.
        if earlier.key != pin.key && earlier.authority.is_some() {
            former.push(earlier);
        }

        let is_own = |it: &PinnedKey| it.machine == pin.machine;
        if former.iter().filter(|it| is_own(it)).count() > MISSED_MAX {
            let oldest = former.iter().position(is_own).expect("it has some");
            former.remove(oldest);
        }
    }

    /// Keeps what the machine of `pin` has `issued` with earlier authorities. False if the room was
    /// not enough: the certificates that expire first are then left out.
    fn keep(&mut self, pin: &PinnedKey, issued: &[HeldCertificate]) -> bool {
        let used: usize = self.authorities.iter().map(|it| it.kept.len()).sum();
        let mut room = KEPT_MAX.saturating_sub(used);
        let mut authorities = self.authorities.iter();
        let own = authorities.position(|it| Some(it.key) == pin.authority);
        let earlier = &mut self.authorities[..own.unwrap_or(0)];

        let mut issued = issued.to_vec();
        issued.sort_by_key(|held| Reverse(held.not_after));
        for held in issued {
            let kept = KeptCertificate {
                fingerprint: held.fingerprint,
                not_after: held.not_after,
                by: Some(pin.machine.clone()),
            };
            let issuer = earlier.iter_mut().find(|it| it.key == held.authority);
            let Some(issuer) = issuer.filter(|it| !it.kept.contains(&kept)) else {
                continue;
            };
            if room == 0 {
                return false;
            }
            room -= 1;
            issuer.kept.push(kept);
        }
        true
    }

    /// Ends a replacement, without waiting for further reports. Does nothing while another one is
    /// due: the current authority is then known to a machine that has left.
    pub fn retire_former(&mut self) {
        if self.is_replacement_due {
            return;
        }

        self.overflowing.clear();
        let former: Vec<KeyDigest> = self.former().iter().map(|it| it.key).collect();
        for key in former {
            if !self.is_retired(key) {
                self.retired.push(key);
            }
        }
        for authority in &mut self.authorities {
            authority.kept.retain(|kept| kept.by.is_some());
        }
    }

    /// Ends all trust in the former authorities, in the certificates that have outlived them, and
    /// in the former keys of the machines. `confirmed` has the pins that their machines have said
    /// they know of (TRUST-10).
    ///
    /// # Errors
    /// [`TrustChangeError::Lagging`]: such a machine and the others could not verify each other any
    /// more.
    pub fn drop_former(
        &mut self,
        machines: &MachineTable,
        confirmed: &[PinnedKey],
    ) -> Result<(), TrustChangeError> {
        let is_confirmed = |name| self.pin_of(name).is_some_and(|pin| confirmed.contains(pin));
        let changed = self.former_pins.iter().map(|pin| &pin.machine);
        let mut lagging = self.lagging(machines);
        lagging.extend(changed.filter(|name| !is_confirmed(name)));
        lagging.sort();
        lagging.dedup();
        if !lagging.is_empty() {
            let names = lagging.iter().map(ToString::to_string);
            return Err(TrustChangeError::Lagging(names.collect()));
        }

        self.former_pins.clear();
        self.overflowing.clear();
        let count = self.former().len();
        for authority in self.authorities.drain(..count) {
            if !self.retired.contains(&authority.key) {
                self.retired.push(authority.key);
            }
        }
        let retired = &self.retired;
        self.issued
            .retain(|issued| !retired.contains(&issued.held.authority));
        Ok(())
    }

    /// Takes the access of a dead `machine` before its removal has finished. Does nothing while it
    /// has one of the `units` in the chains, which may hold the only copy of a record.
    pub fn lock_out(
        &mut self,
        machine: &ServerName,
        machines: &MachineTable,
        units: &[&ServerName],
    ) {
        let state = machines.get(machine).map(|it| it.state);
        let is_needed = units.iter().any(|unit| unit.is_on(machine));
        if state == Some(MachineState::Removing) && !is_needed && !self.locked_out.contains(machine)
        {
            self.locked_out.push(machine.clone());
            self.distrust(machine);
        }
    }

    /// Follows the change of the table of machines from `old` to `new` (TRUST-3).
    pub fn follow_machines(&mut self, old: &MachineTable, new: &MachineTable) {
        let state = |name: &ServerName| new.get(name).map_or(MachineState::Removed, |it| it.state);
        for name in old.members().map(|machine| &machine.name) {
            if state(name) == MachineState::Removed && !self.locked_out.contains(name) {
                self.distrust(name);
            }
        }
        self.locked_out
            .retain(|name| state(name) == MachineState::Removing);
    }

    fn distrust(&mut self, machine: &ServerName) {
        // A machine gets the authority's key before it reports, so it may hold it without a pin.
        let pin = self.pin_of(machine).cloned();
        let may_hold_key = pin.as_ref().is_none_or(|pin| pin.authority.is_some());
        self.is_replacement_due |= may_hold_key && self.has_key_holders();

        self.pins.retain(|pin| pin.machine != *machine);
        self.former_pins.retain(|pin| pin.machine != *machine);
        self.overflowing.retain(|name| name != machine);
        self.revoked.extend(pin.map(|pin| Revocation {
            key: pin.key,
            holder: format!("machine {machine}"),
            not_after: pin.not_after,
        }));
        for kept in self.authorities.iter_mut().flat_map(|it| &mut it.kept) {
            kept.by.take_if(|by| by == machine);
        }
    }

    /// Drops the entries of certificates that have expired at `now`, in seconds since 1970, and the
    /// retired authorities that no machine needs. The first one takes over their certificates.
    pub fn drop_expired(&mut self, now: i64) {
        let is_needed = |not_after: i64| now.saturating_sub(not_after) <= EXPIRY_MARGIN_SECONDS;
        self.revoked.retain(|it| is_needed(it.not_after));
        self.former_pins.retain(|it| is_needed(it.not_after));
        self.issued
            .retain(|issued| is_needed(issued.held.not_after));
        for authority in &mut self.authorities {
            authority.kept.retain(|it| is_needed(it.not_after));
        }

        let unused = 1..self.oldest_in_use();
        if !unused.is_empty() {
            let dropped = self.authorities.drain(unused);
            let kept: Vec<KeptCertificate> = dropped.flat_map(|it| it.kept).collect();
            self.authorities[0].kept.extend(kept);
        }
    }
}
