//! Disks of log units fail while their units run: bits flip, writes land in wrong places, writes
//! fail for a while, the disk is full, or an older copy of the directory is restored. Clients,
//! failures and checks are those of `lost_unit`: every range of the unit has another complete unit,
//! so nothing may be lost or read wrongly.

use milonga_host::BoxFuture;

use super::lost_unit::{Variant, play_on};
use crate::sim::{Profile, World};

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    play_on(world, profile, Variant::SpoiltDisks)
}
