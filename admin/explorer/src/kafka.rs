//! Topics, their records, and groups.

mod groups;
mod records;
pub(crate) mod rows;
mod topics;
