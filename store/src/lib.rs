//! The keys and topics of a Milonga cluster, without a front end.
//!
//! etcd's clients see the keys that a program puts here, and Kafka's consumers get its records:
//!
//! ```no_run
//! # async fn sell(log: milonga_client::Log) -> Result<(), Box<dyn std::error::Error>> {
//! use milonga_store::{Store, StoreTransaction, TopicRecord};
//!
//! let sale = StoreTransaction::new()
//!     .if_value("/stock/shoes", "7")
//!     .put("/stock/shoes", "6")
//!     .send("sales", TopicRecord::new("shoes", "sold one"));
//! let outcome = Store::new(&log).transact(&sale).await?;
//! println!("sold: {}", outcome.succeeded);
//! # Ok(())
//! # }
//! ```
//! The program is a client of the log, so its certificate decides what it may do. Grants for single
//! keys, and the rates of users, do not apply. Only [`Store::transact`] observes the quota of keys.
//!
//! # For applications
//!
//! Applications need only the items at this level, and begin with [`Store`].
//!
//! - Transactions: [`StoreTransaction`], [`GroupPartition`], [`StoreOutcome`], [`SentRecord`] and
//!   [`StoreError`].
//! - Keys: [`KeyClient`], [`KeyValue`], [`KeyError`], [`EtcdError`] and [`DEFAULT_KEYSPACE`].
//! - Topics: [`Topic`], [`TopicRecord`], [`SendError`] and [`DEFAULT_NAMESPACE`].
//!
//! # For front ends and tools
//!
//! All other items of the modules are for Milonga's own crates, and may change in any release.
//!
//! - [`keys`] has etcd's keyspace, its messages and the checks of requests.
//! - [`topics`] has Kafka's catalogue, partitions, groups and transactions.
//! - [`namespace`] creates and changes those topics and groups, for front ends and commands.
//! - [`transaction`] runs one transaction over both.
//! - [`settings`] has the values that all front ends share.
//! - [`feeds`] reads the changes of keys and maps for change feeds.

pub mod feeds;
mod key_client;
pub mod keys;
pub mod limits;
pub mod namespace;
pub mod restored_keys;
pub mod settings;
mod store;
pub mod topics;
pub mod transaction;

pub use key_client::{KeyClient, KeyError};
pub use keys::DEFAULT_KEYSPACE;
pub use keys::error::EtcdError;
pub use keys::messages::KeyValue;
pub use store::Store;
pub use topics::DEFAULT_NAMESPACE;
pub use topics::catalog::GroupPartition;
pub use topics::outbox::{SendError, Topic};
pub use topics::records::batch::TopicRecord;
pub use transaction::branches::StoreTransaction;
pub use transaction::error::StoreError;
pub use transaction::outcome::{SentRecord, StoreOutcome};
