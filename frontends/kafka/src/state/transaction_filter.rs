//! Kafka's names for the states of a transaction, and the filters of a list of transactions. Pure.
//!
//! Source: KIP-664; KIP-994 for the duration, KIP-1152 for the pattern.

use std::collections::BTreeSet;

use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::consumer_group::patterns::compile_within;
use milonga_store::topics::transaction_table::ProducerTransaction;
use regex_lite::Regex;

use crate::protocol::messages::producers::ListTransactionsRequest;

/// The states that clients know. No entry is ever in one of the last two.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];
/// Bytes of a pattern, and of its compiled form.
const PATTERN_BYTES_MAX: usize = 4 << 10;
const COMPILED_BYTES_MAX: usize = 256 << 10;

/// True if Kafka has a state of this name.
pub(crate) fn is_state(name: &str) -> bool {
    STATES.contains(&name)
}

/// The name of an entry's state. A transaction is complete once all its markers are written.
pub(crate) fn state_of(entry: &ProducerTransaction) -> &'static str {
    let ending = entry.ending.as_ref().map(|it| it.committed);
    match (entry.began, ending, entry.committed) {
        (Some(_), ..) => "Ongoing",
        (None, Some(true), _) => "PrepareCommit",
        (None, Some(false), _) => "PrepareAbort",
        (None, None, Some(true)) => "CompleteCommit",
        (None, None, Some(false)) => "CompleteAbort",
        (None, None, None) => "Empty",
    }
}

/// The conditions that a listed transaction must meet. An empty set is no condition.
pub(crate) struct TransactionFilter<'a> {
    states: BTreeSet<&'a str>,
    producers: BTreeSet<i64>,
    began_before_ms: Option<i64>,
    pattern: Option<Regex>,
}

impl<'a> TransactionFilter<'a> {
    pub(crate) fn new(
        request: &'a ListTransactionsRequest,
        now_ms: i64,
    ) -> Result<Self, KafkaError> {
        let pattern = request.transactional_id_pattern.as_deref();
        let duration_ms = Some(request.duration_filter).filter(|it| *it >= 0);
        Ok(Self {
            states: request.state_filters.iter().map(String::as_str).collect(),
            producers: request.producer_id_filters.iter().copied().collect(),
            began_before_ms: duration_ms.map(|it| now_ms.saturating_sub(it)),
            pattern: pattern
                .filter(|it| !it.is_empty())
                .map(|it| compile_within(it, PATTERN_BYTES_MAX, COMPILED_BYTES_MAX))
                .transpose()?,
        })
    }

    /// Only a transaction that is not complete has a duration.
    pub(crate) fn passes_entry(&self, entry: &ProducerTransaction) -> bool {
        let began_ms = entry.unfinished().and(entry.began_ms);
        (self.states.is_empty() || self.states.contains(state_of(entry)))
            && (self.producers.is_empty() || self.producers.contains(&entry.producer.id))
            && self
                .began_before_ms
                .is_none_or(|limit| began_ms.is_some_and(|began| began < limit))
    }

    /// The pattern must match the whole id.
    pub(crate) fn passes_id(&self, id: &str) -> bool {
        self.pattern.as_ref().is_none_or(|it| it.is_match(id))
    }
}
