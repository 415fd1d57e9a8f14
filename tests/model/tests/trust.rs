//! Replacements of the authority lock no member out, and every removed machine.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{MEMBER_ACCEPTED, MEMBERS_ACCEPT_EACH_OTHER, REMOVED_HAS_NO_AUTHORITY};
use model::trust::TrustScope;
use model::witness::Event;

const TWO: TrustScope = TrustScope {
    machines: 2,
    replacements: 2,
};

#[test]
fn members_stay_in_and_a_removed_machine_stays_out() {
    let three = TrustScope {
        machines: 3,
        replacements: 1,
    };
    clean(Guards::ALL, TWO, &[Event::ReportOvertaken]);
    clean(Guards::ALL, three, &[]);
}

#[test]
#[ignore = "wide"]
fn the_same_holds_through_three_replacements() {
    let wide = TrustScope {
        replacements: 3,
        ..TWO
    };
    clean(Guards::ALL, wide, &[Event::ReportOvertaken]);
}

/// TRUST-10: it dies with its new key, and a further replacement ends without it.
#[test]
fn a_key_that_is_used_before_its_pin_locks_a_member_out() {
    caught(Guard::KeyPinnedBeforeUse, &TWO, MEMBER_ACCEPTED, 8);
}

/// TRUST-10: it dies before it learns that its report was decided.
#[test]
fn a_pin_that_ends_the_former_key_locks_a_member_out() {
    caught(Guard::FormerKeyStays, &TWO, MEMBER_ACCEPTED, 10);
}

/// TRUST-10: the same, with `drop-former` in between.
#[test]
fn dropping_an_unconfirmed_former_key_locks_a_member_out() {
    caught(Guard::DropNeedsConfirmedKeys, &TWO, MEMBER_ACCEPTED, 16);
}

/// TRUST-10: the peer knows of the retirement, and not of the later pin.
#[test]
fn a_new_key_under_a_retired_authority_parts_two_members() {
    let guard = Guard::NewKeyNeedsTrustedAuthority;
    caught(guard, &TWO, MEMBERS_ACCEPT_EACH_OTHER, 12);
}

/// TRUST-3
#[test]
fn a_removed_machine_keeps_an_authority_that_it_had_or_makes() {
    let property = REMOVED_HAS_NO_AUTHORITY;
    caught(Guard::RemovalNeedsAuthority, &TWO, property, 1);
    caught(Guard::MakerIsMember, &TWO, property, 5);
}

/// TRUST-9
#[test]
fn a_removed_machine_gets_the_new_authority_from_an_outdated_check() {
    let property = REMOVED_HAS_NO_AUTHORITY;
    caught(Guard::GiverReadsNewestRecord, &TWO, property, 7);
    caught(Guard::GivenKeyWasChecked, &TWO, property, 8);
}
