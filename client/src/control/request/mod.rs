//! Changes that an admin asks for, such as "replace unit-3".
//!
//! `kinds.rs` lists the requests. `lookup.rs` finds the servers that one names, and `translate.rs`
//! turns it into an edit of the layout. `preview.rs` shows what the edit would do, `apply.rs` makes
//! it, and `effect.rs` tells whether a layout already has it.

pub(crate) mod apply;
pub(crate) mod effect;
pub(crate) mod kinds;
pub(crate) mod lookup;
pub(crate) mod preview;
pub(crate) mod relocate;
pub(crate) mod translate;
pub(crate) mod upgrade;

#[cfg(test)]
pub(crate) mod tests;
