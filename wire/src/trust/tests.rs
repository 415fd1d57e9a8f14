//! Tests of the changes of the trust record.

use super::*;
use crate::limits::KEPT_MAX;
use crate::{MachineEntry, MachineState};

const DAY: i64 = 86_400;

fn key(number: u8) -> KeyDigest {
    KeyDigest([number; 32])
}

fn name(number: u8) -> ServerName {
    format!("node-{number}").parse().unwrap()
}

/// The authorities have the numbers from 100.
fn authority(number: u8) -> AuthorityEntry {
    AuthorityEntry {
        certificate: vec![number],
        key: key(number),
        kept: vec![],
    }
}

/// A machine has another key with each authority.
fn pin(machine: u8, authority: u8) -> PinnedKey {
    PinnedKey {
        machine: name(machine),
        key: KeyDigest::of(&[machine, authority]),
        not_after: DAY,
        authority: Some(key(authority)),
    }
}

fn revocation(number: u16, not_after: i64) -> Revocation {
    Revocation {
        key: KeyDigest::of(&number.to_le_bytes()),
        holder: "writer app".to_owned(),
        not_after,
    }
}

/// Three machines that hold the authority 100. Each has issued one certificate with it, whose
/// fingerprint is the machine's number.
struct Cluster {
    record: TrustRecord,
    machines: MachineTable,
}

impl Cluster {
    fn new() -> Self {
        let entry = |number| MachineEntry {
            name: name(number),
            address: "m:1".parse().unwrap(),
            state: MachineState::Active,
        };
        let mut cluster = Self {
            record: TrustRecord::default(),
            machines: MachineTable {
                entries: (1..=3).map(entry).collect(),
                ..MachineTable::default()
            },
        };
        cluster.report(&[1, 2, 3], 100);
        cluster
    }

    fn report(&mut self, machines: &[u8], authority: u8) {
        for number in machines {
            let pin = pin(*number, authority);
            let issued = HeldCertificate {
                authority: key(100),
                fingerprint: ContentDigest([*number; 32]),
                not_after: DAY,
            };
            self.record.report(&pin, &[issued], &self.machines);
        }
    }

    fn begin(&mut self, new: u8) {
        self.record.request_replacement().unwrap();
        self.propose(1, new);
    }

    fn propose(&mut self, maker: u8, new: u8) {
        let (own, new) = (authority(100), authority(new));
        self.record.add_authority(&name(maker), &own, &new);
    }

    fn replace(&mut self, new: u8) {
        self.begin(new);
        self.report(&[1, 2, 3], new);
        self.record.drop_expired(0);
    }

    /// The machines `confirming` know of their pins.
    fn drop_former(&mut self, confirming: &[u8]) -> Result<(), TrustChangeError> {
        let pins = confirming.iter().map(|it| self.record.pin_of(&name(*it)));
        let confirmed: Vec<PinnedKey> = pins.flatten().cloned().collect();
        self.record.drop_former(&self.machines, &confirmed)
    }

    /// True if the record accepts the key that `machine` has made for `authority`.
    fn accepts(&self, machine: u8, authority: u8) -> bool {
        let pin = pin(machine, authority);
        self.record.is_key_of(&pin.machine, pin.key)
    }

    fn set_state(&mut self, number: u8, state: MachineState) {
        let old = self.machines.clone();
        self.machines.set_state(&name(number), state);
        self.record.follow_machines(&old, &self.machines);
    }

    fn kept(&self) -> Vec<u8> {
        let is_kept = |number: &u8| self.record.keeps(ContentDigest([*number; 32]));
        (1..=3).filter(is_kept).collect()
    }

    fn certifiers(&self) -> Vec<u8> {
        let all = self.record.certifiers();
        all.iter().map(|it| it.key.0[0]).collect()
    }
}

/// TRUST-4
#[test]
fn an_authority_is_retired_by_the_last_report_and_no_earlier() {
    let mut cluster = Cluster::new();
    cluster.begin(101);

    cluster.report(&[1, 2], 101);
    let before = cluster.record.clone();
    cluster.report(&[3], 101);

    assert!(before.is_replacing() && before.retired.is_empty());
    assert_eq!(before.lagging(&cluster.machines), [&name(3)]);
    assert!(!cluster.record.is_replacing());
    assert_eq!(cluster.record.retired, [key(100)]);
    assert_eq!(cluster.kept(), [1, 2, 3]);
}

/// TRUST-3
#[test]
fn a_removed_machine_loses_its_key_and_the_certificates_that_it_has_issued() {
    let mut cluster = Cluster::new();
    cluster.begin(101);
    cluster.report(&[1, 2, 3], 101);

    cluster.set_state(3, MachineState::Removed);
    let is_due = cluster.record.is_replacement_due;
    cluster.propose(1, 102);
    cluster.report(&[3, 1, 2], 102);

    assert!(is_due && cluster.record.is_revoked(pin(3, 101).key));
    assert!(!cluster.accepts(3, 100) && !cluster.accepts(3, 101));
    assert_eq!(cluster.record.retired, [key(100), key(101)]);
    assert_eq!(cluster.kept(), [1, 2]);
}

/// TRUST-3: the machine may have fetched the new key already, or be about to propose one.
#[test]
fn a_removal_during_a_replacement_needs_yet_another_authority() {
    let mut cluster = Cluster::new();
    cluster.begin(101);

    cluster.set_state(3, MachineState::Removed);
    cluster.report(&[1, 2], 101);
    cluster.propose(3, 102);

    assert!(cluster.record.is_replacing() && cluster.record.is_replacement_due);
}

/// Several machines see that a replacement is due.
#[test]
fn one_request_makes_one_authority() {
    let mut cluster = Cluster::new();
    cluster.begin(101);

    cluster.propose(1, 102);

    assert_eq!(cluster.record.authorities, [100, 101].map(authority));
}

#[test]
fn a_machine_that_is_locked_out_is_not_awaited_and_causes_one_replacement() {
    let mut cluster = Cluster::new();
    cluster.set_state(3, MachineState::Removing);
    let unit = "node-3.unit-1".parse().unwrap();

    cluster
        .record
        .lock_out(&name(3), &cluster.machines, &[&unit]);
    assert!(cluster.record.locked_out.is_empty());
    cluster.record.lock_out(&name(3), &cluster.machines, &[]);
    cluster.propose(1, 101);
    cluster.report(&[1, 2], 101);
    cluster.set_state(3, MachineState::Removed);

    assert!(cluster.record.is_revoked(pin(3, 100).key) && cluster.record.is_retired(key(100)));
    assert!(!cluster.record.is_replacing() && cluster.record.locked_out.is_empty());
}

/// A machine trusts only the authority that was current when its directory was last written, and
/// clients may know only the first. Machines may come and go for years, each with a replacement.
#[test]
fn older_directories_stay_usable_for_eight_replacements_and_any_number_can_follow() {
    let mut cluster = Cluster::new();
    for new in 101..=150 {
        cluster.replace(new);
        let admin = KeptCertificate {
            fingerprint: ContentDigest([new; 32]),
            not_after: DAY,
            by: Some(name(1)),
        };
        let current = cluster.record.authorities.last_mut().unwrap();
        current.kept.push(admin);
        cluster.record.validate().unwrap();
    }

    assert_eq!(cluster.certifiers()[..2], [100, 142]);
    assert_eq!(cluster.certifiers().len(), 10);
    assert!(cluster.accepts(3, 142) && !cluster.accepts(3, 141));
    assert!(cluster.record.keeps(ContentDigest([101; 32])));
}

/// TRUST-10
#[test]
fn a_former_key_ends_only_once_its_machine_has_confirmed_the_next() {
    let mut cluster = Cluster::new();
    cluster.replace(101);

    let unconfirmed = cluster.drop_former(&[1, 2]);
    let was_accepted = cluster.accepts(3, 100);
    cluster.drop_former(&[1, 2, 3]).unwrap();

    let lagging = TrustChangeError::Lagging(vec!["node-3".to_owned()]);
    assert_eq!((unconfirmed, was_accepted), (Err(lagging), true));
    assert!(cluster.accepts(3, 101) && !cluster.accepts(3, 100));
}

/// TRUST-10: the report is overtaken by a further replacement.
#[test]
fn a_retired_authority_brings_no_new_key_but_a_former_one_can_return() {
    let mut cluster = Cluster::new();
    cluster.begin(101);
    cluster.report(&[1, 2], 101);
    cluster.begin(102);
    cluster.record.retire_former();

    cluster.report(&[3], 101);
    cluster.report(&[2], 100);

    assert_eq!(cluster.record.pin_of(&name(3)), Some(&pin(3, 100)));
    assert_eq!(cluster.record.pin_of(&name(2)), Some(&pin(2, 100)));
    assert!(cluster.accepts(2, 101));
}

/// TRUST-4
#[test]
fn certificates_beyond_the_limit_hold_a_replacement_up_until_an_admin_ends_it() {
    let fingerprint = |number: usize| ContentDigest::of_record(&number.to_le_bytes());
    let held = |number: usize| HeldCertificate {
        authority: key(100),
        fingerprint: fingerprint(number),
        not_after: i64::try_from(number).unwrap(),
    };
    let mut cluster = Cluster::new();
    cluster.begin(101);
    cluster.report(&[1, 2], 101);

    let many: Vec<_> = (0..KEPT_MAX).map(held).collect();
    cluster
        .record
        .report(&pin(3, 101), &many, &cluster.machines);
    let waiting = cluster.record.clone();
    cluster.record.retire_former();

    assert!(waiting.is_replacing() && waiting.lagging(&cluster.machines).is_empty());
    assert_eq!(waiting.overflowing, [name(3)]);
    assert!(!cluster.record.is_replacing() && cluster.record.overflowing.is_empty());
    assert!(cluster.record.keeps(fingerprint(2)) && !cluster.record.keeps(fingerprint(1)));
}

/// TRUST-1
#[test]
fn no_report_brings_a_dropped_authority_back() {
    let mut cluster = Cluster::new();
    cluster.begin(101);
    cluster.report(&[1, 2, 3], 101);

    cluster.drop_former(&[1, 2, 3]).unwrap();
    cluster.report(&[1, 2, 3], 101);

    assert!(cluster.record.is_retired(key(100)) && cluster.kept().is_empty());
    assert_eq!(cluster.certifiers(), [101]);
}

/// Machines with certificates from outside, and those of simulations, could never finish one.
#[test]
fn without_a_holder_of_the_key_no_replacement_is_due() {
    let mut cluster = Cluster::new();
    for pin in &mut cluster.record.pins {
        pin.authority = None;
    }

    cluster.set_state(3, MachineState::Removed);

    assert!(cluster.record.is_revoked(pin(3, 100).key) && !cluster.record.is_replacing());
    let refused = cluster.record.request_replacement();
    assert_eq!(refused, Err(TrustChangeError::NoKeyHolder));
}

#[test]
fn revocations_have_a_limit_and_end_after_their_certificates() {
    let mut record = TrustRecord::default();
    record.revoke(revocation(0, DAY)).unwrap();
    for number in 1..REVOKED_MAX as u16 {
        record.revoke(revocation(number, 9 * DAY)).unwrap();
    }
    let further = revocation(u16::MAX, 9 * DAY);

    record.drop_expired(DAY + 1);
    let refused = record.revoke(further.clone());
    record.drop_expired(3 * DAY);

    assert_eq!(refused, Err(TrustChangeError::TooManyRevocations));
    assert_eq!(record.revoke(further), Ok(()));
    assert!(!record.is_revoked(revocation(0, DAY).key));
}
