//! Streams are trimmed one by one all the time, so units collect their files while they crash, fail
//! permanently or lose data, and their replacements are healed with tombstones. Clients, failures
//! and checks are those of `lost_unit` and `spoilt_disk`.

use milonga_host::BoxFuture;

use super::lost_unit::{Variant, play_on};
use crate::sim::{Profile, World};

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    let profile = Profile {
        file_bytes: Some(64 << 10),
        ..profile
    };
    play_on(world, profile, Variant::Collection)
}
