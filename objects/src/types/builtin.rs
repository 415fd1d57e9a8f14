//! Object types that come with this crate.

use crate::Objects;
use crate::counter::CounterState;
use crate::cursors::CursorsState;
use crate::directory::{DirectoryState, Folder};
use crate::lock::LockState;
use crate::map::MapState;
use crate::map::shared::SharedMapState;
use crate::queue::QueueState;
use crate::register::RegisterState;
use crate::replay::any_object::ObjectKind;
use crate::retention::RetentionState;
use crate::set::SetState;
use crate::users::UsersState;
use milonga_client::Log;

impl Objects {
    /// Creates the runtime with no object loaded. Sends nothing before the first read.
    pub fn new(log: &Log) -> Self {
        let kinds = [
            ObjectKind::of::<MapState>(),
            ObjectKind::of::<CursorsState>(),
            ObjectKind::of::<DirectoryState>(),
            ObjectKind::of::<Folder>(),
            ObjectKind::of::<CounterState>(),
            ObjectKind::of::<RegisterState>(),
            ObjectKind::of::<SetState>(),
            ObjectKind::of::<QueueState>(),
            ObjectKind::of::<LockState>(),
            ObjectKind::of::<RetentionState>(),
            ObjectKind::of::<UsersState>(),
        ];
        Self::with_kinds(
            log,
            kinds,
            Self::spawn_lease_expiry,
            DirectoryState::id(),
            DirectoryState::created,
            DirectoryState::generation,
            Box::<SharedMapState>::default(),
        )
    }
}
