//! Layout changes, driven by clients.
//!
//! ```text
//! survey ─▶ prepare ─▶ seal ─▶ plan ─▶ propose ─▶ learn ─▶ announce ─▶ bootstrap ─▶ recover
//!              │                          ▲
//!              └── a layout was accepted ─┘
//! ```
//! - `change/` makes one change, by the steps above.
//! - `health/` notices failed servers, judges them dead, and starts changes.
//! - `request/` turns the requests of admins into changes.
//! - `copy/` moves records: healing, repair, restores and mirrors.
//! - `machines/` places the servers of a cluster that consists of machines.
//! - `forget.rs` drops the trim points of deleted streams, once no copy can bring a record back.
//!
//! Every step is idempotent, and any control client can take over from any other at any point.
//!
//! Sources: CORFU (NSDI '12), "Mapping in CORFU"; Lamport, *Paxos Made Simple*.

mod change;
mod copy;
mod forget;
mod health;
mod machines;
mod request;

pub use change::drive::{change, reconfigure};
pub use change::error::ChangeError;
pub use change::genesis::{Genesis, InitError, init};
pub use change::layout_servers::catch_up;
pub use change::lost::token_holder;
pub use change::plan::{LayoutEdit, PlanError, SealAnswers, next};
pub use change::stream_names::{name_streams, stream_names};
pub use change::stream_tails::{streams, streams_below};
pub use change::trimmed_segments::trimmed_segments_end;
pub use copy::backup::{
    RestoreError, SavedLog, begin_restore, init_from_backup, is_restored, pending_restore,
};
pub use copy::heal::{MissingCopy, gaps, heal, needs_healing};
pub use copy::mirror::{MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer, promote};
pub use copy::repair::{RepairError, RepairResult, repair};
pub use copy::reset::{EmptyUnit, ResetError, plan_reset, reset_removed_unit};
pub use copy::saved::SavedEntries;
pub use copy::sole_copies::{ReappendError, find_sole_copies, reappend_records};
pub use copy::source::{SourceBatch, SourceReader, SourceTrims};
pub use health::appendable::{AppendObstacle, check_appendable};
pub use health::describe::{describe, is_empty, listed_servers, metrics, moved_layout_servers};
pub use health::other_histories::{
    fetch_findings, find_dissenters, find_other_histories, set_other_histories_aside,
};
pub use health::probe::{ClusterProbe, ProbedServer, probe_all};
pub use health::readiness::{NotReady, check_standby_ready, check_unit_ready};
pub use health::slow_units::replace_slow_units;
pub(crate) use health::supervisor::supervise;
pub use health::supervisor::{changes, maintain, replace_failed_units};
pub use health::watchdog::{CheckOutcome, ClusterWatchdog};
pub use machines::membership::{
    MembershipError, MembershipPreview, admit_machine, ask_machine, enrol_machine, find_machine,
    found_cluster, plan_machine_state, prepare_first_machine, relocate_machine, set_machine_state,
};
pub use machines::placer::place_servers;
pub use machines::restart::{HandOverError, check_machine_ready, hand_over};
pub use machines::survey::describe_machine;
pub use request::apply::{apply_request, heal_all, plan, positions_to_copy, restore};
pub use request::relocate::relocate;
pub use request::upgrade::UpgradeObstacles;

pub use crate::cluster::phases::ChangeTimings;
pub use request::kinds::{ChangeRequest, ChangeRequestError};
pub use request::preview::{ChangePreview, CopyCount, NeededCopy, RequiredServer};

#[cfg(test)]
mod tests;
