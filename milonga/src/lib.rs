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

pub mod cli;
mod client_thread;
mod connect;
mod dev;
mod failure;
mod local_path;
mod node;
mod output;
mod restore_with_topics;
mod serve;
mod size;

pub use dev::{DevBuilder, DevCluster};
pub use failure::{Failure, FailureKind};
