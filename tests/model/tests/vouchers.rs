//! Untrusted writers: all VOUCH rules of docs/design/protocol.md together, and each left out.

mod exploring;

use exploring::{caught, clean};
use model::guard::{Guard, Guards};
use model::property::{AGREEMENT, NO_FUTURE_TIME, ONE_VALUE, POSITION_IS_OWNED};
use model::vouchers::VoucherScope;
use model::witness::Event;

const CHAIN: VoucherScope = VoucherScope {
    units: 2,
    positions: 1,
    is_parallel: [false; 2],
};
const PARALLEL: VoucherScope = VoucherScope {
    is_parallel: [true; 2],
    ..CHAIN
};

#[test]
fn with_all_rules_an_untrusted_writer_breaks_nothing() {
    let events = [
        Event::VouchedWriteLost,
        Event::VoucherOutlivedPosition,
        Event::VouchedRecordHealed,
    ];
    for is_parallel in [[false, false], [false, true], [true, false], [true, true]] {
        for (units, positions) in [(3, 1), (2, 2)] {
            let scope = VoucherScope {
                units,
                positions,
                is_parallel,
            };
            clean(Guards::ALL, scope, &events);
        }
    }
}

#[test]
fn without_vouch_1_a_position_is_stolen() {
    caught(Guard::WriteNeedsVoucher, &CHAIN, POSITION_IS_OWNED, 2);
    caught(Guard::WriteNeedsVoucher, &PARALLEL, POSITION_IS_OWNED, 2);
}

#[test]
fn without_vouch_1_an_old_voucher_takes_a_reissued_position() {
    caught(Guard::VoucherInOwnTerm, &CHAIN, POSITION_IS_OWNED, 4);
    caught(Guard::VoucherInOwnTerm, &PARALLEL, POSITION_IS_OWNED, 4);
}

#[test]
fn without_vouch_1_a_record_comes_from_the_future() {
    caught(Guard::VoucherCoversTime, &CHAIN, NO_FUTURE_TIME, 2);
    caught(Guard::VoucherCoversTime, &PARALLEL, NO_FUTURE_TIME, 2);
}

#[test]
fn without_vouch_1_a_repeated_request_vouches_for_other_records() {
    caught(Guard::OneVoucherPerSlice, &PARALLEL, AGREEMENT, 4);
}

#[test]
fn without_vouch_1_a_borrowed_stamp_steals_a_position() {
    caught(Guard::StampBelongsToCaller, &PARALLEL, POSITION_IS_OWNED, 3);
}

#[test]
fn without_vouch_2_units_get_different_records() {
    caught(Guard::VoucherCoversDigests, &CHAIN, AGREEMENT, 3);
    caught(Guard::VoucherCoversDigests, &PARALLEL, AGREEMENT, 3);
}

#[test]
fn without_vouch_3_healing_lists_a_planted_record() {
    caught(Guard::VoucherNamesUnits, &CHAIN, ONE_VALUE, 5);
    caught(Guard::VoucherNamesUnits, &PARALLEL, ONE_VALUE, 5);
}

#[test]
fn without_vouch_3_a_write_passes_a_fence() {
    caught(Guard::ParallelVoucherDecides, &PARALLEL, AGREEMENT, 5);
}

#[test]
fn without_vouch_4_a_record_at_the_tail_alone_is_read() {
    caught(Guard::VoucherStartsAtHead, &CHAIN, ONE_VALUE, 4);
}

#[test]
fn without_vouch_4_a_refused_write_goes_down_the_chain() {
    caught(Guard::NextVoucherNeedsStore, &CHAIN, AGREEMENT, 4);
}

#[test]
fn without_vouch_5_junk_lies_beside_a_record() {
    caught(Guard::OnlyTrustedResolve, &CHAIN, AGREEMENT, 3);
    caught(Guard::OnlyTrustedResolve, &PARALLEL, AGREEMENT, 3);
}
