//! Scenarios of simulated runs.

pub mod admin_changes;
pub mod append_read_seal_crash;
mod archivers;
pub mod audit;
pub mod backed_up_streams;
pub mod bank;
pub mod busy;
pub mod caretaker;
mod churn;
pub mod cluster;
pub mod collection;
pub mod cut_client;
mod damage;
pub mod drive;
pub mod duelling_proposers;
pub mod echo;
pub mod from_backup;
pub mod hostile_writer;
pub mod inspection;
pub mod last_copies;
pub mod late_trims;
pub mod leftovers;
pub mod liveness;
pub mod lost_region;
pub mod lost_unit;
pub mod machines;
pub mod map_client;
pub mod maps;
pub mod mirrored;
pub mod moved_segments;
mod observed_unit;
pub mod outages;
pub mod passed_writes;
mod platform;
pub mod rebooted_units;
pub mod records;
pub mod replaced_sequencer;
pub mod restarted_sequencer;
mod simulated_machine;
pub mod spoilt_disk;
pub mod stopped_cluster;
pub mod tape;
pub mod three_machines;
pub mod tiered_streams;
pub mod transactions;
pub mod trimmed_objects;
pub mod workload;
pub mod wrong_clocks;

use crate::sim::Scenario;

/// The scenarios that every seed must pass, by name.
pub const ALL: [(&str, Scenario); 39] = [
    ("echo", echo::play),
    ("append_read_seal_crash", append_read_seal_crash::play),
    ("busy", busy::play),
    ("replaced_sequencer", replaced_sequencer::play),
    ("restarted_sequencer", restarted_sequencer::play),
    ("lost_unit", lost_unit::play),
    ("rebooted_units", rebooted_units::play),
    ("machines", machines::play),
    ("old_directories", machines::old_directories::play),
    ("majority", machines::majority::play),
    ("illness", machines::illness::play),
    ("second_fault", machines::second_fault::play),
    ("repeated_faults", machines::repeated_faults::play),
    ("takeover", machines::takeover::play),
    ("lost_region", lost_region::play),
    ("spoilt_disk", spoilt_disk::play),
    ("late_trims", late_trims::play),
    ("collection", collection::play),
    ("stopped_cluster", stopped_cluster::play),
    ("outages", outages::play),
    ("last_copies", last_copies::play),
    ("leftovers", leftovers::play),
    ("wrong_clocks", wrong_clocks::play),
    ("hostile_writer", hostile_writer::play),
    ("duelling_proposers", duelling_proposers::play),
    ("cut_client", cut_client::play),
    ("admin_changes", admin_changes::play),
    ("transactions", transactions::play),
    ("trimmed_objects", trimmed_objects::play),
    ("bank", bank::play),
    ("passed_writes", passed_writes::play),
    ("from_backup", from_backup::play),
    ("backed_up_streams", backed_up_streams::play),
    ("archived_streams", backed_up_streams::play_with_archivers),
    ("tiered_streams", tiered_streams::play),
    ("backed_up_objects", trimmed_objects::play_with_backups),
    ("large_updates", trimmed_objects::play_with_large_updates),
    ("moved_segments", moved_segments::play),
    ("mirrored", mirrored::play),
];

/// Scenarios whose demand for progress some seeds do not meet. They run only if they are named.
pub const UNMET: [(&str, Scenario); 1] = [("two_of_five", machines::repeated_faults::play_on_five)];

/// Returns the scenario `name`.
pub fn named(name: &str) -> Option<Scenario> {
    ALL.iter()
        .chain(&UNMET)
        .find(|(other, _)| *other == name)
        .map(|(_, scenario)| *scenario)
}

/// The names of all scenarios.
pub fn names() -> Vec<&'static str> {
    ALL.iter().chain(&UNMET).map(|(name, _)| *name).collect()
}
