//! Rewinding: the store deletes its newest entries, and continues under another identity.
//!
//! ```text
//! begin a new file ─▶ collect the files that reach beyond `to` ─▶ checkpoint ─▶ free them ─▶ identity
//! ```
//! Data files are never cut, so this is a collection in which only the entries below `to` survive.
//! Most rewinds find no entry to delete, and write nothing but the identity.
//!
//! - FILE-12 The new identity is durable only after the files with deleted entries are freed, and a
//!   start ignores such a file if it comes back. A crash leaves the old identity with all entries
//!   below `to`, or the new one with no record or junk above.

use milonga_host::disk::is_full;
use milonga_wire::{Identity, Position};

use super::UnitStore;
use super::directory::LastRewind;
use crate::storage::{CommitError, RewindError, Storage, StorageChange};

impl UnitStore {
    pub(super) fn rewind_to(
        &mut self,
        to: Position,
        identity: Identity,
    ) -> Result<(), RewindError> {
        self.check()?;
        if self.lacks || self.index.damaged() > 0 {
            return Err(RewindError::Damaged);
        }

        self.delete_from(to)?;
        let rewind = LastRewind {
            identity,
            former: self.identity(),
            to,
            newest: self.newest_file(),
        };

        if let Err(error) = rewind.save(&*self.disk, self.rewind) {
            // The name may exist after an error, and a second one must not join it.
            let names = self.disk.list();
            let is_absent = names.is_ok_and(|names| !names.contains(&rewind.file_name()));
            if is_full(&error) && is_absent {
                return Err(CommitError::Full.into());
            }
            return Err(self.fail(&error).into());
        }

        self.rewind = Some(rewind);
        if self.state.end > to {
            // The index cannot take back junk and the tails of streams, also if an earlier attempt
            // has freed their files.
            self.reopen().map_err(|error| self.fail(&error))?;
        }
        Ok(())
    }

    /// Frees all files with entries from `to` on.
    fn delete_from(&mut self, to: Position) -> Result<(), RewindError> {
        // Files that have left the index count, too: a start would find them again.
        let reaches_beyond = |store: &Self, number: &u64| {
            let file = store.index.file(*number);
            file.is_none_or(|file| file.end > to)
        };
        if !self.files.keys().any(|it| reaches_beyond(self, it)) {
            return Ok(());
        }

        self.abandon_job().map_err(|error| self.fail(&error))?;
        // The newest file holds the state of the store, and cannot be freed (FILE-3).
        self.roll(0)?;
        self.commit(&[StorageChange::Probe])?;

        let sources = self.files.keys().filter(|it| reaches_beyond(self, it));
        for number in sources.copied().collect::<Vec<_>>() {
            let is_collected = self.collect_below(number, to);
            if !is_collected.map_err(|error| self.fail(&error))? {
                return Err(if self.index.damaged() > 0 {
                    RewindError::Damaged
                } else {
                    CommitError::Full.into()
                });
            }
        }

        self.owes_checkpoint = true;
        self.write_owed_checkpoint()?;
        while self.free_one().map_err(|error| self.fail(&error))? {}
        Ok(())
    }
}
