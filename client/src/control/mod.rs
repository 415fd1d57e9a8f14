//! Layout changes, driven by clients.
//!
//! Programs that administer a cluster need only [`Control`], which [`crate::Log::control`] returns.
//! The modules below this one are for Milonga's own crates.
//!
//! # Design
//!
//! ```text
//! survey ─▶ prepare ─▶ seal ─▶ plan ─▶ propose ─▶ learn ─▶ announce ─▶ bootstrap ─▶ recover
//!              │                          ▲
//!              └── a layout was accepted ─┘
//! ```
//! - `change/` makes one change, by the steps above.
//! - `health/` notices failed servers, and judges them dead.
//! - `reconcile/` decides when to change the layout, with the durations of `timings.rs`.
//! - `request/` turns the requests of admins into changes.
//! - `copy/` moves records: healing, repair, restores and mirrors.
//! - `machines/` places the servers of a cluster that consists of machines.
//! - `archive.rs` changes the settings of the archive, and asks its archivers.
//! - `trust.rs` changes the record of the certificates that the cluster accepts.
//! - `forget.rs` drops the trim points of deleted streams, once no copy can bring a record back.
//!
//! Every step is idempotent, and any control client can take over from any other at any point.
//!
//! Sources: CORFU (NSDI '12), "Mapping in CORFU"; Lamport, *Paxos Made Simple*.

pub mod archive;
mod change;
mod copy;
mod forget;
mod handle;
mod health;
mod machines;
mod reconcile;
mod request;
mod timings;
pub mod trust;

pub use change::error::ChangeError;
pub use change::genesis::{Genesis, InitError};
pub use change::plan::PlanError;
pub use copy::repair::{RepairError, RepairResult};
pub use handle::Control;
pub(crate) use health::supervisor::supervise;
pub use request::kinds::{ChangeRequest, ChangeRequestError};
pub use request::preview::{ChangePreview, CopyCount, NeededCopy, RequiredServer};

/// Probes and single steps for the caretaker, the status and the command line. They may change in
/// any release.
pub mod caretaking {
    pub use super::change::drive::change;
    pub use super::change::lost::token_holder;
    pub use super::change::plan::LayoutEdit;
    pub use super::change::stream_tails::{streams, streams_below};
    pub use super::copy::heal::{MissingCopy, gaps, heal, needs_healing};
    pub use super::copy::reset::{EmptyUnit, ResetError, plan_reset, reset_removed_unit};
    pub use super::copy::sole_copies::{ReappendError, find_sole_copies, reappend_records};
    pub use super::health::appendable::{AppendObstacle, check_appendable};
    pub use super::health::describe::{
        describe, is_empty, is_rewound, listed_servers, metrics, moved_layout_servers,
    };
    pub use super::health::ejection::eject_outliers;
    pub use super::health::other_histories::{
        fetch_findings, find_dissenters, find_other_histories, set_other_histories_aside,
    };
    pub use super::health::probe::{ClusterProbe, ProbedServer, probe_all};
    pub use super::health::readiness::{NotReady, check_standby_ready, check_unit_ready};
    pub use super::health::supervisor::changes;
    pub use super::reconcile::alarms::Alarms;
    pub use super::reconcile::rounds::{Reconciler, RoundOutcome};
    pub use super::request::relocate::relocate;
    pub use super::request::upgrade::UpgradeObstacles;
    pub use crate::cluster::phases::ChangeTimings;
}

/// The steps by which machines join, restart and leave. For `milonga-node` and the command line;
/// they may change in any release.
pub mod membership {
    pub use super::machines::authors::{MachineOutage, find_author_outage};
    pub use super::machines::membership::{
        MembershipError, MembershipPreview, admit_machine, ask_machine, enrol_machine,
        find_machine, found_cluster, plan_machine_state, prepare_first_machine, set_machine_state,
    };
    pub use super::machines::moved::{adopt_layout_of, fetch_layout_hint, relocate_machines};
    pub use super::machines::restart::{HandOverError, check_machine_ready, hand_over};
    pub use super::machines::survey::describe_machine;
    pub use crate::append::trouble::find_broken_link;
}

/// Copies of a whole log, for backups, restores and mirrors. For `milonga-archive`; they may change
/// in any release.
pub mod transfer {
    pub use super::copy::backup::{
        RestoreError, SavedLog, begin_restore, copy_backup, init_from_backup, is_restored,
        pending_restore,
    };
    pub use super::copy::mirror::{
        MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer, promote,
    };
    pub use super::copy::saved::SavedEntries;
    pub use super::copy::source::{SourceBatch, SourceReader, SourceTrims};
}

#[cfg(test)]
mod tests;
