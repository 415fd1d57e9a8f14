//! Text that is safe to show in a terminal, whichever client wrote its parts. Pure.

use serde::Serialize;

/// Formats `object` as a line of JSON, with terminal control characters escaped.
pub fn json(object: &impl Serialize) -> String {
    let text = serde_json::to_string(object).expect("results have string keys and finite numbers");
    if !text.contains(acts_on_terminals) {
        return text;
    }
    let escaped = |letter: char| {
        if acts_on_terminals(letter) {
            format!("\\u{:04x}", u32::from(letter))
        } else {
            letter.to_string()
        }
    };
    text.chars().map(escaped).collect()
}

/// Tells whether a character controls terminals: control characters except line feed and tab, and
/// marks that reverse text direction.
pub fn acts_on_terminals(letter: char) -> bool {
    letter.is_control() && !matches!(letter, '\n' | '\t')
        || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
