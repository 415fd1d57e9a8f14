//! The check of what the members of a share group saw.
//!
//! - KAFKA-87 Each committed record, and no other, is in the end accepted or has one dead letter,
//!   as its member was told. It is not delivered after that. Its delivery count never falls, rises
//!   with each confirmed release, and keeps to the limit.

use std::collections::BTreeMap;

use super::{Verdict, require};

pub(super) const DELIVERY_LIMIT: i16 = 3;

/// The types of acknowledgements, with Kafka's numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Decision {
    Accept = 1,
    Release = 2,
    Reject = 3,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SeenDelivery {
    pub(super) count: i16,
    pub(super) decision: Decision,
    /// The times of the fetch's request and response.
    pub(super) asked_ms: u64,
    pub(super) received_ms: u64,
    /// Without a confirmation, the decision may have taken effect or not.
    pub(super) confirmed_ms: Option<u64>,
}

/// Deliveries by the value of their record.
pub(super) type ShareHistory = BTreeMap<String, Vec<SeenDelivery>>;

/// Checks a group that has finished, with the values of its topic and of its dead letters.
pub(super) fn check_shares(
    history: &ShareHistory,
    stored: &[String],
    letters: &[String],
) -> Verdict {
    for value in history.keys().chain(letters) {
        require(stored.contains(value), "not committed", value)?;
    }
    stored.iter().try_for_each(|value| {
        let deliveries = history.get(value).map_or(&[][..], Vec::as_slice);
        check_record(
            value,
            deliveries,
            letters.iter().filter(|it| *it == value).count(),
        )
    })
}

fn check_record(value: &str, deliveries: &[SeenDelivery], letters: usize) -> Verdict {
    let require = |holds, rule| require(holds, rule, (value, deliveries));
    let confirmed = || deliveries.iter().filter(|it| it.confirmed_ms.is_some());
    for later in deliveries {
        require(
            (1..=DELIVERY_LIMIT).contains(&later.count),
            "beyond the limit",
        )?;
        for earlier in deliveries
            .iter()
            .filter(|it| it.received_ms < later.asked_ms)
        {
            let has_ended = earlier.confirmed_ms.is_some_and(|it| it < later.asked_ms);
            require(
                !has_ended || earlier.decision == Decision::Release,
                "after its end",
            )?;
            require(
                later.count >= earlier.count + i16::from(has_ended),
                "a low count",
            )?;
        }
        let outcomes = confirmed().filter(|it| it.count == later.count).count();
        require(outcomes <= 1, "two outcomes")?;
    }
    let [accepted, rejected] = [Decision::Accept, Decision::Reject]
        .map(|decision| confirmed().filter(|it| it.decision == decision).count());
    require(accepted + rejected <= 1, "two ends")?;
    require(letters >= rejected, "no letter")?;
    require(letters + accepted <= 1, "a surplus letter")?;
    let may_be_accepted = deliveries.iter().any(|it| it.decision == Decision::Accept);
    require(letters == 1 || may_be_accepted, "lost")
}

#[test]
fn wrong_histories_of_share_groups_are_found() {
    use Decision::{Accept, Reject, Release};
    let sure = |time_ms, count, decision| SeenDelivery {
        count,
        decision,
        asked_ms: time_ms,
        received_ms: time_ms,
        confirmed_ms: Some(time_ms),
    };
    let unsure = |time_ms, count, decision| SeenDelivery {
        confirmed_ms: None,
        ..sure(time_ms, count, decision)
    };
    #[rustfmt::skip] // One row for each.
    let cases = [
        (vec![sure(0, 1, Release), unsure(1, 2, Accept), sure(2, 2, Reject)], 1, Ok(())),
        (vec![sure(0, 4, Accept)], 0, Err("beyond the limit")),
        (vec![sure(0, 1, Accept), unsure(1, 2, Accept)], 0, Err("after its end")),
        (vec![unsure(0, 2, Release), sure(1, 1, Accept)], 0, Err("a low count")),
        (vec![sure(0, 1, Release), unsure(1, 1, Accept)], 0, Err("a low count")),
        (vec![sure(0, 1, Release), sure(0, 1, Accept)], 0, Err("two outcomes")),
        (vec![sure(0, 1, Accept), sure(0, 2, Accept)], 0, Err("two ends")),
        (vec![sure(0, 1, Reject)], 0, Err("no letter")),
        (vec![sure(0, 1, Reject)], 2, Err("a surplus letter")),
        (vec![sure(0, 1, Accept)], 1, Err("a surplus letter")),
        (vec![sure(0, 3, Release)], 0, Err("lost")),
    ];
    for (deliveries, letters, expected) in cases {
        let history = [("a".to_owned(), deliveries)].into();
        let letters = vec!["a".to_owned(); letters];
        let check = |stored: &[String]| check_shares(&history, stored, &letters).map_err(|it| it.0);
        assert_eq!(check(&["a".to_owned()]), expected);
        assert_eq!(check(&[]), Err("not committed"));
    }
}
