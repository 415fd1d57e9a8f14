//! The table of subscriptions, with requests that are lost, repeated or late.

use milonga_wire::AnswerTiming;
use milonga_wire::SubscriptionChange::{Add, Remove};

use super::*;

const A: StreamId = StreamId([1; 16]);
const B: StreamId = StreamId([2; 16]);

struct Fixture {
    table: SubscriptionTable,
    tails: StreamTable,
    end: Position,
}

impl Fixture {
    /// With a subscription to `A`, after one change.
    fn new() -> Self {
        let mut fixture = Self {
            table: SubscriptionTable::default(),
            tails: StreamTable::new(100, true),
            end: Position::FIRST,
        };
        fixture.ask("c", &request(0, &[Add(A)], 0));
        fixture
    }

    fn issue(&mut self, streams: &[StreamId]) {
        for stream in streams {
            self.tails.take(*stream, self.end, 1);
            self.table.record(*stream, Span::one(self.end));
            self.end = self.end.next();
        }
    }

    /// For each listed stream, the start of its list and its positions; `None` if dropped.
    fn ask(&mut self, by: &str, request: &MovesRequest) -> Option<Vec<(u64, Vec<u64>)>> {
        let by = by.parse().unwrap();
        let reply = self.table.answer(&by, request, &self.tails, self.end);
        let SequencerReply::Moves { streams, .. } = reply else {
            return None;
        };
        let listed = streams.into_iter().map(|StreamMoves { recent, .. }| {
            let positions = recent.spans.into_iter().flat_map(Span::positions);
            (recent.from.0, positions.map(|it| it.0).collect())
        });
        Some(listed.collect())
    }

    fn waits(&mut self, since: u64) -> bool {
        let by = "c".parse().unwrap();
        self.table.await_streams(&by, &request(1, &[], since))
    }
}

fn request(changes_before: u64, changes: &[SubscriptionChange], since: u64) -> MovesRequest {
    MovesRequest {
        id: SubscriptionId([0; 16]),
        changes_before,
        changes: changes.to_vec(),
        since: Position(since),
        timing: AnswerTiming::Immediate,
    }
}

/// Q12, SUB-3: a reply may be lost.
#[test]
fn a_move_is_listed_until_a_request_has_passed_it() {
    let mut fixture = Fixture::new();
    fixture.issue(&[A, B, A]);
    let mut since = |since| fixture.ask("c", &request(1, &[], since)).unwrap();

    assert_eq!(since(0), [(0, vec![0, 2])]);
    assert_eq!(since(0), [(0, vec![0, 2])]);
    assert_eq!(since(2), [(2, vec![2])]);
    assert_eq!(since(3), []);
}

/// SUB-2.
#[test]
fn a_late_request_undoes_no_later_change() {
    let mut fixture = Fixture::new();
    fixture.ask("c", &request(1, &[Remove(A), Add(A)], 0));
    fixture.ask("c", &request(1, &[Remove(A)], 0));
    fixture.issue(&[A]);

    assert_eq!(
        fixture.ask("c", &request(3, &[], 0)).unwrap(),
        [(0, vec![0])]
    );
}

/// AUTH-41: a removal with the number of an earlier change is skipped, so the stream stays.
#[test]
fn only_a_removal_that_will_be_applied_exempts_a_stream_from_the_grants() {
    let table = Fixture::new().table;

    assert_eq!(table.kept_streams(&request(0, &[Remove(A)], 0)), [A]);
    assert!(table.kept_streams(&request(1, &[Remove(A)], 0)).is_empty());
}

/// SUB-1, SUB-2.
#[test]
fn a_subscription_serves_only_its_owner_and_only_with_all_changes() {
    let mut fixture = Fixture::new();

    assert_eq!(fixture.ask("other", &request(1, &[Remove(A)], 0)), None);
    assert_eq!(fixture.ask("c", &request(2, &[], 0)), None);
    assert_eq!(fixture.ask("c", &request(1, &[], 0)), Some(vec![]));
}

/// SUB-5.
#[test]
fn a_request_waits_only_until_one_of_its_streams_has_moved() {
    let mut fixture = Fixture::new();
    assert!(fixture.waits(0));
    fixture.issue(&[B]);
    assert!(!fixture.table.has_woken());
    fixture.issue(&[A, A]);
    assert_eq!(fixture.table.take_woken().len(), 1);

    assert!(!fixture.waits(0));
    assert!(fixture.waits(3));
    assert!(!fixture.waits(0), "it was overtaken");
}

/// Q13, SUB-3.
#[test]
fn a_list_that_was_cut_says_where_it_begins() {
    let mut fixture = Fixture::new();
    fixture.issue(&[A, B].repeat(10));

    let listed = fixture.ask("c", &request(1, &[], 0)).unwrap();

    assert_eq!(listed, [(3, (4..20).step_by(2).collect())]);
}

/// H39: a stream whose past is unknown may have moved anywhere.
#[test]
fn the_list_of_an_unknown_stream_begins_at_the_counter() {
    let mut fixture = Fixture::new();
    fixture.tails.forget_completeness();
    fixture.issue(&[B, B]);

    assert_eq!(
        fixture.ask("c", &request(1, &[Add(B)], 0)).unwrap(),
        [(2, vec![])]
    );
}

/// Q13.
#[test]
fn subscriptions_beyond_the_limits_are_answered_and_silent_ones_leave_nothing() {
    let mut fixture = Fixture::new();
    let changes: Vec<_> = (0..6).map(|it| Add(StreamId([it; 16]))).collect();
    for (number, (by, is_kept)) in (1..).zip([("x", true), ("x", false), ("y", true), ("z", false)])
    {
        let id = SubscriptionId([number; 16]);
        let first = MovesRequest {
            id,
            ..request(0, &changes, 0)
        };
        assert_eq!(fixture.ask(by, &first).unwrap().len(), 6);
        assert_eq!(fixture.table.subscribers.contains_key(&id), is_kept);
    }
    fixture.issue(&[A, B]);

    (0..=SILENT_TICKS_MAX).for_each(|_| fixture.table.tick());

    let empty = SubscriptionTable::default();
    assert_eq!(format!("{:?}", fixture.table), format!("{empty:?}"));
}
