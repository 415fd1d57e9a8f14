//! The keys and topics of a Milonga cluster, without a front end.
//!
//! etcd's clients see the keys that a program puts here, and Kafka's consumers get its records:
//!
//! ```no_run
//! # async fn sell(log: milonga_client::Log) -> Result<(), Box<dyn std::error::Error>> {
//! use milonga_store::{Store, TopicRecord};
//!
//! let store = Store::new(&log);
//! store.keys().await?.put("/stock/shoes", "6").await?;
//!
//! let sales = store.topic("sales").await?.ok_or("there is no such topic")?;
//! let record = TopicRecord::new("shoes", "sold one");
//! store.objects().transact(|txn| sales.send(txn, &record)).await?;
//! # Ok(())
//! # }
//! ```
//! The program is a client of the log, so its certificate decides what it may do. The quotas of
//! front ends, and grants for single keys, do not apply.
//!
//! # For applications
//!
//! Applications need only the items at this level, and begin with [`Store`].
//!
//! - Keys: [`KeyClient`], [`KeyValue`], [`KeyError`], [`EtcdError`] and [`DEFAULT_KEYSPACE`].
//! - Topics: [`Topic`], [`TopicRecord`], [`SendError`] and [`DEFAULT_NAMESPACE`].
//!
//! # For front ends and tools
//!
//! All other items of the modules are for Milonga's own crates, and may change in any release.
//!
//! - [`keys`] has etcd's keyspace, its messages and the checks of requests.
//! - [`topics`] has Kafka's catalogue, partitions, groups and transactions.
//! - [`feeds`] reads the changes of keys and maps for change feeds.

pub mod feeds;
pub mod keys;
mod store;
pub mod topics;

pub use keys::DEFAULT_KEYSPACE;
pub use keys::client::{KeyClient, KeyError};
pub use keys::error::EtcdError;
pub use keys::messages::KeyValue;
pub use store::Store;
pub use topics::DEFAULT_NAMESPACE;
pub use topics::batch::TopicRecord;
pub use topics::outbox::{SendError, Topic};
