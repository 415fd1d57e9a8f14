//! Batches whose positions the sequencer has sent to the log units (PAR-14).

use std::collections::{BTreeMap, VecDeque};

use milonga_wire::{Position, Refusal, ServerName, Stamp, Term, Token};

/// Number of batches that are remembered.
const REMEMBERED_MAX: usize = 16_384;

/// A client's name and the stamp of its batch.
type BatchName = (ServerName, Stamp);

/// The positions and times issued to recent batches.
#[derive(Default)]
pub(crate) struct PlacedBatches {
    known: BTreeMap<BatchName, Token>,
    order: VecDeque<BatchName>,
    /// The highest position that was forgotten, and its term.
    forgotten: Option<(Term, Position)>,
}

impl PlacedBatches {
    /// Finds the positions issued to `batch` in `term`, above the position `above`.
    pub(crate) fn find(
        &self,
        batch: &BatchName,
        term: Term,
        above: Position,
    ) -> Result<Option<Token>, Refusal> {
        let known = self.known.get(batch);
        if let Some(issued) = known.filter(|token| token.term == term) {
            return Ok(Some(issued.clone()));
        }
        if self.forgotten > Some((term, above)) {
            return Err(Refusal::busy("batches whose positions are remembered"));
        }
        Ok(None)
    }

    pub(crate) fn add(&mut self, batch: BatchName, issued: Token) {
        if self.known.insert(batch.clone(), issued).is_none() {
            self.order.push_back(batch);
        }
        if self.order.len() > REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
            && let Some(token) = self.known.remove(&oldest)
        {
            self.forgotten = self.forgotten.max(Some((token.term, token.first)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// PAR-14: a batch whose positions may be forgotten gets no others.
    #[test]
    fn a_forgotten_batch_is_refused() {
        let mut batches = PlacedBatches::default();
        let name = |number: usize| {
            let stamp = format!("01010101010101010101010101010101-{number}-0");
            ("c".parse().unwrap(), stamp.parse().unwrap())
        };
        for number in 0..=REMEMBERED_MAX {
            let token = Token {
                vouchers: vec![],
                term: Term(1),
                first: Position(10 + number as u64),
                count: 1,
                time_ms: 0,
                streams: vec![],
            };
            batches.add(name(number), token);
        }
        assert!(batches.find(&name(0), Term(1), Position(9)).is_err());
        assert_eq!(batches.find(&name(0), Term(1), Position(10)), Ok(None));
        assert_eq!(batches.find(&name(0), Term(2), Position(9)), Ok(None));
        assert!(
            batches
                .find(&name(1), Term(1), Position(9))
                .unwrap()
                .is_some()
        );
    }
}
