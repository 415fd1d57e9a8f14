//! Subscriptions by regular expression. Pure.

use std::collections::{BTreeMap, BTreeSet};

use regex_lite::{Regex, RegexBuilder};

use crate::topics::error::KafkaError;

/// Bytes of a pattern's text.
const PATTERN_BYTES_MAX: usize = 8 << 10;
/// Bytes of a compiled pattern. The time of a match is bounded by this and the name's length.
const COMPILED_BYTES_MAX: usize = 64 << 10;

/// Patterns, each with the names of the topics that match it.
pub type PatternMatches = BTreeMap<String, BTreeSet<String>>;

/// An expression that matches the names which a pattern matches as a whole.
///
/// # Errors
/// [`KafkaError::InvalidRegularExpression`] if the pattern is malformed or too large.
pub fn compile_pattern(pattern: &str) -> Result<Regex, KafkaError> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(KafkaError::InvalidRegularExpression);
    }
    let compile = |text: &str| {
        let built = RegexBuilder::new(text)
            .size_limit(COMPILED_BYTES_MAX)
            .build();
        built.map_err(|_| KafkaError::InvalidRegularExpression)
    };
    // Alone first: the brackets around it would make `a)(b` valid.
    compile(pattern)?;
    compile(&format!("^(?:{pattern})$"))
}
