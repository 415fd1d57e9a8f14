//! The units that have been given each record, for a count at its acknowledgement (I18).
//!
//! A write counts from its arrival until the unit refuses it, since a unit may store it and crash
//! before it answers. Copies that a fault destroys later still count.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{ClusterId, Identity, Position, Span, Term};

/// For each position and each term in which it was issued, a unit for each write of its record.
#[derive(Debug, Default)]
pub struct RecordCopies(BTreeMap<(ClusterId, Position, Term), Vec<Identity>>);

impl RecordCopies {
    /// Notes that records with a token of `term` have arrived at `unit`.
    pub fn add(&mut self, cluster: ClusterId, unit: Identity, span: Span, term: Term) {
        for position in span.positions() {
            self.0
                .entry((cluster, position, term))
                .or_default()
                .push(unit);
        }
    }

    /// Notes that tombstones, or a trim of the log, have arrived at `unit`. A record that was
    /// trimmed while its append waited for more copies gets no others.
    pub fn add_trimmed(&mut self, cluster: ClusterId, unit: Identity, span: Span) {
        let [from, to] =
            [span.start, span.end.max(span.start)].map(|at| (cluster, at, Term::GENESIS));
        for (_, units) in self.0.range_mut(from..to) {
            units.push(unit);
        }
    }

    /// Takes one [`RecordCopies::add`] back.
    pub fn retract(&mut self, cluster: ClusterId, unit: Identity, span: Span, term: Term) {
        for position in span.positions() {
            let units = self.0.entry((cluster, position, term)).or_default();
            if let Some(index) = units.iter().position(|other| *other == unit) {
                units.swap_remove(index);
            }
        }
    }

    /// The last term that issued `position`, and the number of units with that record.
    pub fn count(&self, cluster: ClusterId, position: Position) -> (Term, usize) {
        let terms = (cluster, position, Term::GENESIS)..=(cluster, position, Term(u64::MAX));
        let Some(((_, _, term), units)) = self.0.range(terms).next_back() else {
            return (Term::GENESIS, 0);
        };
        (*term, units.iter().collect::<BTreeSet<_>>().len())
    }
}
