//! A pass over all versions of one moment, in steps between which the table changes.

use bytes::Bytes;

use super::rows::{Version, VersionId};
use super::{HistoryPin, VersionTable};
use crate::keys::keyspace::KeyRange;

/// The work for a value on the disk, in keys that are passed in the same time: so much for each
/// value, and one more for each `BYTES_PER_KEY` of it.
const READ_KEYS: usize = 8;
const BYTES_PER_KEY: usize = 512;

/// The work that is left to a step, in keys that are passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepBudget(pub(crate) usize);

impl StepBudget {
    pub(crate) const UNLIMITED: Self = Self(usize::MAX);

    pub(crate) fn is_spent(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn pass_key(&mut self) {
        self.0 = self.0.saturating_sub(1);
    }

    /// Counts the reading of a version's value.
    pub(crate) fn read(&mut self, version: &Version<'_>) {
        if version.value.is_none() {
            let work = READ_KEYS + version.head.value_len() / BYTES_PER_KEY;
            self.0 = self.0.saturating_sub(work);
        }
    }
}

/// Passes the versions from before the history by key, and then those of the history in the order
/// of their changes. Compactions do not disturb it.
#[derive(Debug)]
pub(crate) struct VersionWalk {
    pin: HistoryPin,
    /// The revision at which the history begins, and the one up to which versions are dropped.
    history_from: i64,
    dropped: i64,
    /// The keys whose versions from before the history are left.
    keys: Option<KeyRange>,
    next_change: VersionId,
    last_change: VersionId,
}

impl VersionWalk {
    /// Begins at the present state of `table`, whose history begins at `history_from`.
    pub(crate) fn begin(table: &VersionTable, history_from: i64) -> Self {
        Self {
            pin: table.pin(),
            history_from,
            dropped: table.totals.dropped,
            keys: Some(KeyRange::ALL),
            next_change: VersionId::first_of(table.totals.dropped),
            last_change: table.last_change(),
        }
    }

    /// False if `table` is not the one with which it began.
    pub(crate) fn is_of(&self, table: &VersionTable) -> bool {
        table.holds(&self.pin)
    }

    /// True while versions from before the history are left.
    pub(crate) fn has_old(&self) -> bool {
        self.keys.is_some()
    }

    /// True while changes are left.
    pub(crate) fn has_changes(&self) -> bool {
        self.next_change <= self.last_change
    }

    /// Visits the next versions from before the history.
    pub(crate) fn visit_old(
        &mut self,
        table: &VersionTable,
        budget: &mut StepBudget,
        mut visit: impl FnMut(&Bytes, &Version<'_>),
    ) {
        let Some(mut keys) = self.keys.take() else {
            return;
        };
        let revision = self.history_from.saturating_sub(1).max(self.dropped);
        for (key, found) in table.scan(&keys, revision) {
            if budget.is_spent() {
                keys.skip_to(&key);
                self.keys = Some(keys);
                return;
            }

            budget.pass_key();
            let is_old = |version: &Version<'_>| {
                version.revision() < self.history_from && version.head.content.is_some()
            };
            if let Some(version) = found.filter(is_old) {
                budget.read(&version);
                visit(&key, &version);
            }
        }
    }

    /// Visits the versions of the next changes.
    pub(crate) fn visit_changes(
        &mut self,
        table: &VersionTable,
        budget: &mut StepBudget,
        mut visit: impl FnMut(&Bytes, &Version<'_>),
    ) {
        let changes = table.pinned_changes_from(self.next_change);
        for change in changes.take_while(|change| change.id <= self.last_change) {
            if budget.is_spent() {
                self.next_change = change.id;
                return;
            }

            budget.pass_key();
            if let Some(version) = table.version_of(&change) {
                budget.read(&version);
                visit(&change.key, &version);
            }
        }
        self.next_change = self.last_change.after();
    }
}
