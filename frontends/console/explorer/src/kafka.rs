//! Topics, their records, and groups.

mod details;
mod groups;
mod records;
pub(crate) mod rows;
mod topics;
