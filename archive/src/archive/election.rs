//! The choice of the archiver that copies, and of the newest news about the archive. Pure.

use milonga_wire::{ArchiveProgress, ArchiverState, ArchiverStatus};

/// The index of the archiver that should be active: the first that is, or else the first that
/// stands by. `all` has the order of the layout, with `None` for those that do not answer.
///
/// So archivers that see the same agree, and the role stays where it is when one returns.
pub(super) fn choose_active(all: &[Option<ArchiverStatus>]) -> Option<usize> {
    let first = |state| {
        all.iter()
            .position(|it| it.as_ref().is_some_and(|it| it.state == state))
    };
    first(ArchiverState::Active).or_else(|| first(ArchiverState::Standby))
}

/// The newest of what archivers know, with the progress of a copy that one of them makes.
pub(super) fn newest_progress(all: &[Option<ArchiverStatus>]) -> Option<ArchiveProgress> {
    let known = || all.iter().flatten().map(|it| it.progress);
    // Without a size, the lag comes from the manifest and a wall clock.
    let finished = known().filter(|it| it.end.is_some());
    let newest = match finished.min_by_key(|it| (it.bytes.is_none(), it.lag_ms)) {
        Some(finished) => finished,
        None => known().max_by_key(|it| it.lag_ms)?,
    };
    Some(ArchiveProgress {
        copying: known().find_map(|it| it.copying),
        ..newest
    })
}
