//! The streams of objects and of Milonga itself, which grants on streams do not reach (AUTH-34).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_objects::directory::DirectoryState;
use milonga_objects::users::StreamOwners;
use milonga_objects::{Object, Objects, PlayError, View};
use milonga_wire::{Position, StreamId};

/// Greatest age of the directory's copy. It equals that of the users, so one sync serves both.
const AGE_MAX: Duration = Duration::from_secs(4);

type SharedOwners = Arc<StreamOwners>;

pub(super) struct ObjectStreams {
    objects: Objects,
    /// Loaded by the first user that needs it.
    directory: OnceLock<View<DirectoryState>>,
    /// The streams, with the last change of the directory that they are known to have.
    known: Mutex<Option<(Option<Position>, SharedOwners)>>,
}

impl ObjectStreams {
    pub(super) fn new(objects: &Objects) -> Self {
        Self {
            objects: objects.clone(),
            directory: OnceLock::new(),
            known: Mutex::default(),
        }
    }

    /// The streams of a few seconds ago. It usually sends nothing.
    pub(super) async fn recent(&self) -> Result<SharedOwners, PlayError> {
        Box::pin(self.directory().read_within(AGE_MAX, |_| ())).await?;
        self.collect()
    }

    /// The streams of all objects that were created before this call.
    pub(super) async fn current(&self) -> Result<SharedOwners, PlayError> {
        Box::pin(self.directory().sync()).await?;
        self.collect()
    }

    fn directory(&self) -> &View<DirectoryState> {
        self.directory
            .get_or_init(|| self.objects.host(StreamId::of_name(DirectoryState::KIND)))
    }

    fn collect(&self) -> Result<SharedOwners, PlayError> {
        let mut known = self.known.lock();
        let applied = self.directory().applied();
        if let Some((_, streams)) = known.as_ref().filter(|(at, _)| *at == applied) {
            return Ok(streams.clone());
        }
        let mut streams = StreamOwners::default();
        self.directory().read_local(|it| streams.set_objects(it))?;
        Ok(known.insert((applied, Arc::new(streams))).1.clone())
    }
}
