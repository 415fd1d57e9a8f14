//! Invariants of the log, one file each: pure functions from a history to violations.
//!
//! - I1 A position never changes ([`agreement`]).
//! - I2 An acknowledged record can be read until it is trimmed ([`durability`]).
//! - I3 A record is in the log at most once, and never if that was ruled out ([`exactly_once`]).
//! - I4 Positions follow the order of appends ([`order`]).
//! - I5 The end is above everything acknowledged or read before, and never falls for a client
//!   ([`end`]).
//! - I6 A position that was read as written, filled or trimmed is never unwritten again
//!   ([`watermark`]).
//! - I7 A trim removes everything below its trim point, and nothing else is removed ([`trim`]).
//! - I8 The units of a chain hold the same entries ([`replicas`], which compares units, not a
//!   history).
//! - I9 A read of a stream returns all of it, and each record names those before it ([`streams`]).
//! - I10 No unit holds anything at or above the end (`scenarios/inspection.rs` reads the units of a
//!   quiet cluster).
//! - I11 No server refuses a request as one that no correct client sends (`sim/network.rs` sees
//!   every reply).
//! - I12 Every change of layout leaves each untrimmed position at least one unit that held it
//!   ([`layouts`], which reads the decided layouts).
//! - I13 A unit that left every chain does not return with its old identity ([`layouts`]).
//! - I14 Every unit listed for a closed range holds all of it (`scenarios/inspection.rs`, in a
//!   quiet and healed cluster; P6).
//! - I15 Timestamps never fall along the log ([`replicas`]), though clocks are wrong by up to a
//!   month.
//! - I16 A mirror that was promoted without its source holds the source's log up to some position,
//!   and no record of it behind that ([`prefix`]).
//! - I17 Only a fault destroys the last copy of a record, and a copy that is left gets back into
//!   the log (`scenarios/last_copies.rs` searches the disks).
//! - I18 A record is acknowledged only after `min-replicas` units have been given it
//!   (`sim/copies.rs` counts them).
//! - I19 Once faults have stopped, appends go on within five seconds, and the cluster returns to
//!   full replication without an operator (`scenarios/liveness.rs`).
//! - I20 All layout servers have the same layout for a term (`scenarios/audit.rs`).
//! - I21 Only dead records are collected, and they stay so ([`collection`]).
//! - I22 Objects and their transactions stay whole while their streams are trimmed ([`ledgers`]).
//! - I23 A restored log lacks only dead records, and has their trim points ([`restored`]).
//! - I24 Once faults have stopped, a cluster of machines has each copy on another machine, in as
//!   many zones as possible, and nothing on machines that have left (`scenarios/machines.rs`).
//! - I25 Reboots give no machine a second unit for a chain
//!   (`scenarios/machines/old_directories.rs`).
//! - I26 While a majority of the machines runs, and has a copy of each record, each of them serves
//!   (`scenarios/machines/majority.rs`).
//! - I27 Within seconds, an ill machine delays no append on the others, and it returns once it is
//!   well (`scenarios/machines/illness.rs`).
//! - I28 etcd's keys, Kafka's records and the offsets of groups agree at every position ([`bank`]).
//! - I29 Replay that passes own writes changes no state and no outcome ([`lists`]).
//! - I30 A reader of a tiered stream gets each acknowledged record that no client has trimmed, and
//!   the units drop all that are due (`scenarios/tiered_streams.rs`).
//! - I31 So does a reader of a cluster that was restored without the offloaded ones, whatever the
//!   original deletes, and its own archive takes them over (`scenarios/tiered_streams/`).
//! - I32 Appends go on within seconds after a second machine has failed before the first was back
//!   (`second_fault.rs` and `takeover.rs` in `scenarios/machines/`).
//!
//! [`objects`] checks the results of replicated maps against a replay of the log.
//!
//! Order is real time: an operation must see every operation that returned before it was called. An
//! operation without a known result constrains nothing.

pub mod agreement;
pub mod bank;
pub mod collection;
pub mod durability;
pub mod end;
pub mod exactly_once;
pub mod layouts;
pub mod ledgers;
pub mod lists;
pub mod objects;
pub mod order;
pub mod prefix;
pub mod replicas;
pub mod restored;
pub mod streams;
pub mod trim;
pub mod watermark;

use crate::history::Operation;

/// A checker: returns the violations of one invariant.
pub type Invariant = fn(&[Operation]) -> Vec<String>;

/// All checkers of histories.
pub const ALL: [Invariant; 9] = [
    agreement::check,
    durability::check,
    exactly_once::check,
    order::check,
    end::check,
    watermark::check,
    streams::check,
    trim::check,
    collection::check,
];

/// Returns the violations of all invariants.
pub fn check(history: &[Operation]) -> Vec<String> {
    ALL.iter()
        .flat_map(|invariant| invariant(history))
        .collect()
}

#[cfg(test)]
pub(crate) mod made_up {
    //! Made-up histories. Each operation begins when the one before has returned, unless stated
    //! otherwise.

    use milonga_wire::{Position, Span, StreamId, StreamTrim, Term};

    use crate::history::{AppendOutcome, Call, Completion, Observation, Operation, Value};

    fn operation(at: u64, call: Call, told: Completion) -> Operation {
        Operation {
            client: 1,
            asked: 2 * at,
            call,
            told: Some((2 * at + 1, told)),
        }
    }

    /// Appends `value` as operation number `at`.
    pub(crate) fn append(at: u64, value: u64, fate: AppendOutcome) -> Operation {
        let call = Call::Append {
            producer: None,
            streams: vec![],
            values: vec![Value(value)],
        };
        operation(at, call, Completion::Outcomes(vec![fate]))
    }

    /// Appends by an ordered producer.
    pub(crate) fn ordered(at: u64, values: &[u64], fates: &[AppendOutcome]) -> Operation {
        let call = Call::Append {
            producer: Some(1),
            streams: vec![],
            values: values.iter().map(|value| Value(*value)).collect(),
        };
        operation(at, call, Completion::Outcomes(fates.to_vec()))
    }

    /// Appends `value` in stream `a`.
    pub(crate) fn in_stream(at: u64, value: u64, fate: AppendOutcome) -> Operation {
        let call = Call::Append {
            producer: None,
            streams: vec![StreamId::of_name("a")],
            values: vec![Value(value)],
        };
        operation(at, call, Completion::Outcomes(vec![fate]))
    }

    /// Reads stream `a` below `end`.
    pub(crate) fn read_stream(at: u64, end: u64, entries: &[(u64, Observation)]) -> Operation {
        let call = Call::ReadStream {
            stream: StreamId::of_name("a"),
            span: Span::new(Position::FIRST, Position(end)),
        };
        let entries = entries.iter().map(|(at, seen)| (Position(*at), *seen));
        operation(at, call, Completion::Entries(entries.collect()))
    }

    /// Reads `position`.
    pub(crate) fn read(at: u64, position: u64, seen: Observation) -> Operation {
        let position = Position(position);
        operation(
            at,
            Call::Read { from: position },
            Completion::Entries(vec![(position, seen)]),
        )
    }

    /// Reads the end.
    pub(crate) fn end(at: u64, end: u64) -> Operation {
        let told = Completion::End {
            end: Position(end),
            counter: Position(end),
            term: Term(0),
        };
        operation(at, Call::End, told)
    }

    /// Trims.
    pub(crate) fn trim(at: u64, to: u64, achieved: u64) -> Operation {
        let call = Call::Trim { to: Position(to) };
        operation(at, call, Completion::Trimmed(Position(achieved)))
    }

    /// Trims the stream `name`.
    pub(crate) fn trim_stream(at: u64, name: &str, to: u64) -> Operation {
        let trim = StreamTrim {
            stream: StreamId::of_name(name),
            to: Position(to),
        };
        operation(at, Call::TrimStream(trim), Completion::StreamTrimmed)
    }

    /// The outcome of a record acknowledged at `position`.
    pub(crate) fn at(position: u64) -> AppendOutcome {
        AppendOutcome::At(Position(position))
    }

    /// A history without violations.
    pub(crate) fn sound() -> Vec<Operation> {
        vec![
            end(0, 0),
            read(1, 0, Observation::Unwritten),
            append(2, 1, at(0)),
            ordered(3, &[2, 3], &[at(2), at(3)]),
            read(4, 1, Observation::Junk),
            append(5, 4, AppendOutcome::Open),
            append(6, 5, AppendOutcome::Nowhere),
            read(7, 0, Observation::Data(Value(1))),
            read(8, 4, Observation::Data(Value(4))),
            end(9, 5),
            trim(10, 2, 2),
            read(11, 0, Observation::Trimmed),
            read(12, 3, Observation::Data(Value(3))),
            read(13, 5, Observation::Unwritten),
            in_stream(14, 6, at(5)),
            read_stream(15, 6, &[(5, Observation::Data(Value(6)))]),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A checker with false alarms is soon switched off.
    #[test]
    fn nothing_is_found_where_nothing_is_wrong() {
        assert_eq!(check(&made_up::sound()), Vec::<String>::new());
    }
}
