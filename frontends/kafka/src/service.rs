//! The running front end: connections, the handlers of requests, and the services that they call.
//!
//! Each service owns its state, and uses only services in rows below its own:
//!
//! ```text
//! Frontend ─▶ connection ─▶ rules/ ─▶ requests/
//! Services                  builds the services, and runs their background work
//! Topics, Cleaner           creation, settings and deletion; retention and compaction
//! Compactor, Snapshots      rewrites of batches; index pages and snapshots of partitions
//! Feeds, Transactions       the change feeds that run here; the transactions of producers
//! Shares                    the locks and sessions of share groups, in the partitions led here
//! Partitions, Groups        the partitions that are open here; the groups coordinated here
//! Membership                this front end among the others: its id, heartbeats, share of the work
//! LogFollower               keeps the copies current, and knows of outages
//! Namespace                 in the store: the copies of the catalogue and of the transaction table
//! ```

mod access;
mod broker_settings;
mod cleaner;
mod compactor;
pub(crate) mod connection;
mod consumer_groups;
mod demands;
mod feed_writes;
mod feeds;
pub(crate) mod frontend;
mod group_handle;
mod groups;
mod guard;
mod log_follower;
pub(crate) mod membership;
mod metrics;
pub(crate) mod options;
mod partitions;
mod requests;
mod response_budget;
mod rules;
mod services;
mod share_groups;
mod shares;
mod snapshots;
mod tiering;
pub(crate) mod token_issuer;
mod topics;
mod transactions;
mod user_quotas;
