//! A layout server: a durable acceptor that, with the others, decides the layout of every term.
//!
//! [`Acceptor`] decides without waiting, [`LayoutStore`] keeps its state on disk, and
//! [`LayoutService`] handles messages: it makes changes durable before it answers. The content of a
//! layout is chosen by the proposers; the wire crate checks its form.

mod acceptor;
mod archiver_link;
mod config;
mod decisions;
mod health_table;
mod lease;
mod probe;
mod progress;
mod reports;
mod server;
mod store;
mod stream_names;
mod suspect;

pub use acceptor::{Acceptor, AcceptorStep, DurableChange, InvalidHistory, LAYOUT_BYTES_MAX, Vote};
pub use archiver_link::{ArchiveQuestion, ArchiverLink};
pub use config::{LayoutConfig, LayoutSettings};
pub use progress::ProgressTable;
pub use reports::{GrantsQuestion, ReceivedReport, ReportList};
pub use server::LayoutService;
pub use store::{DirectoryContent, LayoutStore, OpenError, StoreOwner};
pub use stream_names::StreamNames;
