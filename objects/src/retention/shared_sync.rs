//! Reads of several objects with one request for the end of the log.

use crate::{Object, PlayError, View};

/// Reads of one round. The first sync serves all objects that have not stopped: those that are
/// loaded later catch up with the others.
#[derive(Default)]
pub(super) struct SharedSync {
    is_done: bool,
}

impl SharedSync {
    pub(super) async fn read<O: Object, T>(
        &mut self,
        view: &View<O>,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        view.objects().catch_up(Some(view.named())).await?;
        if !self.is_done || view.read_local(|_| ()).is_err() {
            view.sync().await?;
            self.is_done = true;
        }
        view.read_local(read)
    }
}
