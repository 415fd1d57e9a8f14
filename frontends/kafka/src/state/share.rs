//! The parts of share groups that only the leader of a partition knows. Pure.
//!
//! [`milonga_store::topics::groups::share`] has the stored parts, and the rules.

pub(crate) mod acknowledgements;
pub(crate) mod locks;
pub(crate) mod sessions;
#[cfg(test)]
mod tests;
