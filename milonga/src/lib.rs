//! The `milonga` binary, and a cluster to embed in tests.
//!
//! Commands and composition only: the protocol is in `milonga-client` and the three services.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = milonga::DevCluster::start().await?;
//! let position = cluster.log().append("hello").await?;
//! let entry = cluster.log().read(position).await?;
//! assert_eq!(entry.payload().map(|bytes| &bytes[..]), Some(&b"hello"[..]));
//! # Ok(())
//! # }
//! ```

mod authority_mask;
pub mod cli;
mod client_listener;
mod client_thread;
mod connect;
mod dev;
mod entry;
mod etcd;
mod failure;
mod kafka;
mod local_path;
mod log_api;
mod node;
mod output;
mod restore_with_topics;
mod serve;
mod size;
mod tls_listener;

pub use dev::{DevBuilder, DevCluster};
pub use failure::{Failure, FailureKind};
