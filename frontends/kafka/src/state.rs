//! The state that only a front end has, and its checks of requests. Pure.

pub(crate) mod acls;
pub(crate) mod copied_records;
pub(crate) mod feed_delay;
pub(crate) mod fetch_sessions;
pub(crate) mod lag_series;
pub(crate) mod retries;
pub(crate) mod share;
pub(crate) mod stalled_reads;
pub(crate) mod topic_rules;
pub(crate) mod transaction_filter;
