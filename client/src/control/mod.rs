//! Layout changes, driven by clients.
//!
//! ```text
//! survey ─▶ prepare ─▶ seal ─▶ plan ─▶ propose ─▶ learn ─▶ announce ─▶ bootstrap ─▶ recover
//!              │                          ▲
//!              └── a layout was accepted ─┘
//! ```
//! - The next layout: `survey.rs` finds out which servers have failed, `decide_if_dead.rs` has the
//!   layout servers confirm it, `copies.rs` asks what the units hold, `plan.rs` (pure) computes the
//!   layout, `drive.rs` gets it decided, `finish.rs` puts it into effect. `genesis.rs` writes the
//!   first one.
//! - Supervision: `watchdog.rs` is the caretakers' periodic check, from the answers that `probe.rs`
//!   collects; `slow_units.rs` replaces units whose disks hold their chains up.
//! - Change requests: `request.rs` lists them, `lookup.rs` finds the servers that they name,
//!   `translate.rs` computes the change, `preview.rs` (pure) shows it, `apply_request.rs` makes it,
//!   `effect.rs` (pure) tells whether it was made.
//! - Data: `stream_tails.rs` passes on where streams end, `heal.rs` copies closed segments to new
//!   units, `trimmed_segments.rs` drops those that are trimmed, `repair.rs` replaces damaged
//!   records, `maintenance.rs` heals and returns removed units in the background, `backup.rs`
//!   restores a log, `mirror.rs` copies one to another cluster.
//! - Health checks: `appendable.rs` is for front ends, `readiness.rs` for servers.
//!
//! Every step is idempotent, and any control client can take over from any other at any point.
//!
//! Sources: CORFU (NSDI '12), "Mapping in CORFU"; Lamport, *Paxos Made Simple*.

mod appendable;
mod apply_request;
mod backup;
mod copies;
mod decide_if_dead;
mod drive;
mod effect;
mod error;
mod expected_seals;
mod finish;
mod genesis;
mod heal;
mod health;
mod lookup;
mod lost;
mod maintenance;
mod mirror;
mod plan;
mod preview;
mod probe;
mod readiness;
mod relocate;
mod repair;
mod request;
mod reset;
mod seal;
mod servers;
mod slow_units;
mod sole_copies;
mod stream_names;
mod stream_tails;
mod summary;
mod supervisor;
mod survey;
mod translate;
mod trimmed_segments;
mod watchdog;

pub use appendable::{AppendObstacle, check_appendable};
pub use apply_request::{apply_request, heal_all, plan, positions_to_copy, restore};
pub use backup::{
    RestoreError, SavedLog, begin_restore, init_from_backup, is_placeholder, is_restored,
    pending_restore,
};
pub use drive::{change, reconfigure};
pub use error::ChangeError;
pub use genesis::{Genesis, InitError, init};
pub use heal::{MissingCopy, gaps, heal, needs_healing};
pub use health::{describe, is_empty, listed_servers, metrics};
pub use lost::{found_lost, token_holder};
pub use mirror::{MirrorComparison, MirrorCopier, MirrorError, MirrorTrimmer, promote};
pub use plan::{LayoutEdit, PlanError, SealAnswers, next};
pub use probe::{ClusterProbe, ProbedServer, probe_all};
pub use readiness::{NotReady, check_standby_ready, check_unit_ready};
pub use relocate::relocate;
pub use repair::{RepairError, RepairResult, repair};
pub use reset::{EmptyUnit, ResetError, plan_reset, reset_removed_unit};
pub use servers::catch_up;
pub use slow_units::replace_slow_units;
pub use sole_copies::{ReappendError, find_sole_copies, reappend_records};
pub use stream_names::{name_streams, stream_names};
pub use stream_tails::{streams, streams_below};
pub(crate) use supervisor::supervise;
pub use supervisor::{changes, maintain, replace_failed_units};
pub use trimmed_segments::trimmed_segments_end;
pub use watchdog::{CheckOutcome, ClusterWatchdog};

pub use crate::cluster::phases::ChangeTimings;
pub use preview::{ChangePreview, CopyCount, NeededCopy, RequiredServer};
pub use request::{ChangeRequest, ChangeRequestError};

#[cfg(test)]
mod heal_tests;
#[cfg(test)]
mod loss_tests;
#[cfg(test)]
mod mirror_tests;
#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod reach_tests;
#[cfg(test)]
mod request_tests;
#[cfg(test)]
mod reset_tests;
#[cfg(test)]
mod servers_tests;
#[cfg(test)]
mod tests;
