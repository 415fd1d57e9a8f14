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
//!
//! # Features
//!
//! Each front end is a feature, and all are on by default:
//!
//! - `etcd` adds `milonga etcd` and `dev --etcd`. It includes `http`, which is served on its port.
//! - `kafka` adds `milonga kafka` and `dev --kafka`.
//! - `http` adds `milonga http` and `dev --http`.
//!
//! [`DevCluster`] needs none of them. Tests that only start a cluster build faster without the
//! front ends and their libraries for gRPC and tokens:
//!
//! ```toml
//! [dev-dependencies]
//! milonga = { version = "0.4", default-features = false }
//! ```

#![cfg_attr(
    not(all(feature = "etcd", feature = "kafka")),
    allow(
        dead_code,
        unused_imports,
        unused_variables,
        reason = "the build with all front ends finds what none of them uses"
    )
)]

pub mod cli;
mod dev;
mod failure;
mod machine;
mod output;
mod program;
mod serve;

pub use dev::{DevBuilder, DevCluster};
pub use failure::{Failure, FailureKind};
pub use milonga_wire::WriteMode;
