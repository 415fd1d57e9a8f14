//! Changes of topics, groups and keys that viewers ask for.
//!
//! ```text
//! route.rs ─▶ policy.rs ─▶ request.rs ─▶ editor.rs ─▶ the store, as for commands ─▶ audit log
//!             the viewer   its grants
//! ```
//! - CONSOLE-5 A change needs the grants that Kafka or etcd ask for, as of after its wait. A viewer
//!   without a login or a certificate changes nothing, unless the console's settings say so.
//! - CONSOLE-6 Each change that is begun is audited with its outcome, also if its viewer has left.
//!   The entry has no value of a key or a record.

mod editor;
mod error;
mod policy;
mod request;
mod route;

pub(crate) use self::editor::Editor;
pub(crate) use self::error::ChangeError;
pub use self::policy::ChangePolicy;
pub(crate) use self::policy::offered_actions;
pub(crate) use self::route::change;
