//! Tests of a machine's files through a replacement, and of the decision about certificates
//! (`milonga_host::trust`), which needs such files.

use std::fs;
use std::sync::Arc;

use milonga_host::{CredentialFiles, Credentials, Distrust, Random};
use milonga_wire::{MachineEntry, MachineState, MachineTable, PinnedKey, Revocation, Role};
use tempfile::TempDir;

use super::*;
use crate::{create_authority, held_certificates, issue, new_leaf, open_ledger};

const NOW_MS: u64 = 20_000 * 86_400_000;
const VALID: Validity = Validity {
    from_ms: NOW_MS,
    days: 9,
};

fn member(role: Role, name: &str) -> ClusterMember {
    ClusterMember::new(role, name.parse().unwrap())
}

/// The only machine of a cluster, called `m`.
struct Machine {
    dir: TempDir,
    clock: Clock,
    record: TrustRecord,
    /// A copy of its first authority.
    stolen: CertificatePair,
}

impl Machine {
    fn new() -> Self {
        let (dir, clock) = (tempfile::tempdir().unwrap(), Clock::simulated(0, NOW_MS));
        create_authority(dir.path(), &clock, &Random::real(), 999, false).unwrap();
        open_ledger(dir.path()).unwrap();
        let mut machine = Self {
            stolen: load_authority(dir.path()).unwrap(),
            dir,
            clock,
            record: TrustRecord::default(),
        };
        machine.certify();
        machine.report();
        machine
    }

    fn certify(&self) -> String {
        let own = member(Role::Machine, "m");
        certify_machine(self.dir.path(), &own, &self.record, &self.clock).unwrap();
        self.text("m.pem")
    }

    /// Issues a certificate, whose files then leave the directory.
    fn issue(&self, name: &str) -> String {
        let writer = member(Role::Writer, name);
        let files = issue(self.dir.path(), &writer, &self.clock, 9, false).unwrap();
        let pem = fs::read_to_string(&files.certificate).unwrap();
        fs::remove_file(files.certificate).unwrap();
        pem
    }

    fn report(&mut self) {
        let dir = self.dir.path();
        let pin = PinnedKey {
            machine: "m".parse().unwrap(),
            key: next_key(dir).unwrap_or_else(|| key_in(&self.text("m.pem"))),
            not_after: i64::MAX,
            authority: Some(issuing_authority(dir).unwrap().key),
        };
        let machines = MachineTable {
            entries: vec![MachineEntry {
                name: pin.machine.clone(),
                address: "m:1".parse().unwrap(),
                state: MachineState::Active,
            }],
            ..MachineTable::default()
        };
        let held = held_certificates(dir, &self.record, 0).unwrap();
        self.record.report(&pin, &held, &machines);
    }

    fn propose(&mut self) {
        let own = issuing_authority(self.dir.path()).unwrap();
        let new = propose_authority(self.dir.path(), &self.clock, 999).unwrap();
        self.record.request_replacement().unwrap();
        self.record.add_authority(&"m".parse().unwrap(), &own, &new);
    }

    fn replace(&mut self) {
        self.propose();
        adopt_authority(self.dir.path(), &self.record).unwrap();
        self.certify();
        self.report();
        self.take_next_key();
    }

    fn take_next_key(&self) -> String {
        take_next_key(self.dir.path(), &"m".parse().unwrap(), &self.record).unwrap();
        self.certify()
    }

    fn drop_former(&mut self) {
        let confirmed = self.record.pins.clone();
        let machines = MachineTable::default();
        self.record.drop_former(&machines, &confirmed).unwrap();
        adopt_authority(self.dir.path(), &self.record).unwrap();
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    /// The machine's verdict on a client that shows `chain`.
    fn check(&self, chain: &str) -> Result<(), Option<Distrust>> {
        let files = CredentialFiles {
            certificate: self.dir.path().join("m.pem"),
            key: self.dir.path().join("m.key"),
            authorities: self.dir.path().join("ca.pem"),
        };
        let credentials = Credentials::load(&files, &self.clock).unwrap();
        credentials.trust().set(Arc::new(self.record.clone()));

        let chain = all_certificates(chain);
        let checked = credentials.check_client(&chain[0], &chain[1..]);
        checked.map_err(|why| Distrust::named_in(&why.to_string()))
    }

    /// A certificate of the stolen authority, for the key in the file `key` or a new one.
    fn forge(&self, role: Role, name: &str, key: Option<&str>) -> String {
        let cluster = cluster_of(&self.stolen.certificate).unwrap();
        let caller = Caller::new(cluster, role, name.parse().unwrap());
        let key = key.map(|file| self.text(file));
        let bounds = VALID.bounds().unwrap();
        let forged = sign_key(&self.stolen, &caller, &[], bounds, key.as_deref());
        forged.unwrap().certificate
    }
}

fn key_in(pem: &str) -> KeyDigest {
    Certificate::from_pem(pem).unwrap().key()
}

/// TRUST-6
#[test]
fn a_retired_authority_vouches_only_for_what_the_machines_have_issued() {
    let mut machine = Machine::new();
    let app = machine.issue("app");
    let same_name = new_leaf(&machine.stolen, &member(Role::Writer, "app"), VALID).unwrap();
    assert_eq!(machine.check(&same_name.certificate), Ok(()));

    machine.replace();

    assert_eq!(machine.check(&app), Ok(()));
    assert_eq!(machine.check(&machine.issue("later")), Ok(()));
    for forged in [
        same_name.certificate,
        machine.forge(Role::Machine, "m", None),
        machine.forge(Role::Admin, "app", Some("app.key")),
        machine.forge(Role::Admin, "m", Some("m.key")),
    ] {
        assert_eq!(machine.check(&forged), Err(Some(Distrust::Retired)));
    }
}

/// TRUST-6: certificates are public, and a chain may have any.
#[test]
fn a_twin_vouches_only_for_its_own_key_and_holder() {
    let mut machine = Machine::new();
    machine.replace();
    let app = machine.issue("app");

    let other_key = machine.forge(Role::Machine, "m", None) + &machine.text("m.pem");
    let other_role = machine.forge(Role::Admin, "app", Some("app.key")) + &app;
    let same = machine.forge(Role::Writer, "app", Some("app.key")) + &app;

    assert_eq!(machine.check(&other_key), Err(Some(Distrust::Retired)));
    assert_eq!(machine.check(&other_role), Err(Some(Distrust::Retired)));
    assert_eq!(machine.check(&same), Ok(()));
}

/// TRUST-2, TRUST-5
#[test]
fn a_revocation_holds_for_every_certificate_with_its_key() {
    let mut machine = Machine::new();
    let app = machine.issue("app");
    let second = machine.forge(Role::Writer, "app", Some("app.key"));
    let revocation = Revocation {
        key: key_in(&app),
        holder: String::new(),
        not_after: i64::MAX,
    };

    machine.record.revoke(revocation).unwrap();
    let before = machine.check(&second);
    machine.replace();

    assert_eq!(before, Err(Some(Distrust::Revoked)));
    assert_eq!(machine.check(&app), Err(Some(Distrust::Revoked)));
}

/// TRUST-6: after a long time off, it renews its certificate before it can ask the others.
#[test]
fn a_machine_that_has_missed_a_replacement_proves_itself_by_its_key() {
    let mut machine = Machine::new();
    let renewed = machine.certify();

    machine.propose();
    machine.record.retire_former();

    assert_eq!(machine.check(&renewed), Ok(()));
}

/// TRUST-10: it dies before its report, or before it learns of that, and a further replacement ends
/// without it.
#[test]
fn a_machine_that_dies_in_a_replacement_and_misses_the_next_is_still_accepted() {
    for has_reported in [false, true] {
        let mut machine = Machine::new();
        machine.propose();
        adopt_authority(machine.dir.path(), &machine.record).unwrap();
        let shown = machine.take_next_key();
        if has_reported {
            machine.report();
        }

        machine.propose();
        machine.record.retire_former();

        assert_eq!(machine.check(&shown), Ok(()), "{has_reported}");
    }
}

/// TRUST-6: a copy that starts at another address certifies its key again.
#[test]
fn the_key_in_an_older_copy_is_accepted_until_the_former_authorities_are_dropped() {
    let mut machine = Machine::new();
    let moved = machine.forge(Role::Machine, "m", Some("m.key"));

    machine.replace();
    let before = machine.check(&moved);
    machine.drop_former();
    machine.certify();

    assert_eq!(before, Ok(()));
    assert_eq!(machine.check(&moved), Err(Some(Distrust::Retired)));
}

/// Clients may know only the first authority, and no intermediate one may follow that.
#[test]
fn a_machine_gets_a_new_key_and_shows_the_first_authority_until_that_is_dropped() {
    let mut machine = Machine::new();
    let first = machine.text("m.pem");
    let is_shown = |machine: &Machine| {
        let leaf = first_certificate(&machine.text("m.pem")).unwrap();
        has_issued(&machine.stolen.certificate, &certificate_text(&leaf))
    };

    machine.replace();
    let (second, was_shown) = (machine.text("m.pem"), is_shown(&machine));
    machine.drop_former();
    let third = machine.certify();

    assert!(was_shown && !is_shown(&machine));
    assert_ne!(key_in(&first), key_in(&second));
    assert_eq!(key_in(&second), key_in(&third));
    assert_eq!(all_certificates(&machine.text("ca.pem")).len(), 1);
    assert_eq!(machine.text(KEYRING), machine.text("ca.key"));
}

/// Its holder may have copied it here from a machine that is about to be removed.
#[test]
fn a_certificate_is_reported_after_the_record_has_dropped_its_authority() {
    let mut machine = Machine::new();
    machine.replace();
    let app = machine.issue("app");
    for _ in 0..10 {
        machine.replace();
        machine.record.drop_expired(0);
    }
    let all = machine.record.authorities.iter_mut();
    for kept in all.flat_map(|it| &mut it.kept) {
        kept.by = None;
    }

    machine.replace();

    assert_eq!(machine.check(&app), Ok(()));
}

/// TRUST-7
#[test]
fn a_crash_between_the_two_files_of_the_authority_loses_no_key() {
    let mut machine = Machine::new();
    machine.propose();
    let dir = machine.dir.path();
    adopt_authority(dir, &machine.record).unwrap();
    fs::write(dir.join("ca.pem"), &machine.stolen.certificate).unwrap();

    adopt_authority(dir, &machine.record).unwrap();
    let chain = machine.certify();

    assert_eq!(all_certificates(&chain).len(), 2);
    assert!(is_fully_certified(dir, &chain, &machine.record));
}
