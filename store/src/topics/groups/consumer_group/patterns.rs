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
    compile_within(pattern, PATTERN_BYTES_MAX, COMPILED_BYTES_MAX)
}

/// Like [`compile_pattern`], with other limits for the text and for the result.
///
/// # Errors
/// The same.
pub fn compile_within(
    pattern: &str,
    text_bytes_max: usize,
    compiled_bytes_max: usize,
) -> Result<Regex, KafkaError> {
    if pattern.len() > text_bytes_max {
        return Err(KafkaError::InvalidRegularExpression);
    }

    let pattern = &escape_quoted(pattern);
    let compile = |text: &str| {
        let built = RegexBuilder::new(text)
            .size_limit(compiled_bytes_max)
            .build();
        built.map_err(|_| KafkaError::InvalidRegularExpression)
    };
    // Alone first: the brackets around it would make `a)(b` valid.
    compile(pattern)?;
    compile(&format!("^(?:{pattern})$"))
}

/// Rewrites RE2's `\Q…\E`, which the library lacks. Without `\E`, all the rest is quoted.
pub fn escape_quoted(mut rest: &str) -> String {
    let mut plain = String::new();
    while let Some((before, escaped)) = rest.split_once('\\') {
        plain += before;
        if let Some(text) = escaped.strip_prefix('Q') {
            let (quoted, after) = text.split_once(r"\E").unwrap_or((text, ""));
            plain += &regex_lite::escape(quoted);
            rest = after;
        } else {
            let mut letters = escaped.chars();
            plain.push('\\');
            plain.extend(letters.next());
            rest = letters.as_str();
        }
    }
    plain + rest
}
