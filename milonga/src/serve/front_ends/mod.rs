//! The flags of the front ends, and their assembly from the crates in `frontends/`.
//!
//! Each front end is a cargo feature, and its flags implement [`role::FrontendRole`].
//! `table.rs` lists them for all commands.

#[cfg(feature = "console")]
pub(crate) mod console;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "http")]
pub(crate) mod http;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
pub(crate) mod listeners;
pub(crate) mod plan;
pub(crate) mod port;
mod port_files;
pub(crate) mod restore;
pub(crate) mod role;
#[cfg(feature = "kafka")]
mod sasl;
pub(crate) mod store_settings;
pub(crate) mod table;
pub(crate) mod thread;
