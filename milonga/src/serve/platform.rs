//! The real disks and threads of a node, and its audit log.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use milonga_archive::backup::{SharedStore, StoreError};
use milonga_buckets::BackupLocation;
use milonga_frontend_server::login::Auditor;
use milonga_host::fs::FsDisk;
use milonga_host::{
    CacheDisk, Clock, CredentialFiles, Credentials, Disk, DiskThreads, InlineJobs, Service, Tasks,
};
use milonga_node::{
    ArchiverFactory, CaretakerFactory, Platform, PlatformError, ProcessLimits, RunningArchiver,
    RunningCaretaker,
};
use milonga_wire::ServerName;

use super::audit::AuditedService;
use super::client_audit::ClientAudit;
use super::client_thread::ClientThread;
use super::endpoint::Endpoint;
use super::limits::read_limits;
use crate::failure::{Failure, Outcome};

/// The files and threads that the settings of a node give it.
#[derive(Default)]
pub(crate) struct NodeResources {
    pub(crate) directories: ServerDirectories,
    pub(crate) audit: Option<PathBuf>,
    /// The certificate of its caretaker.
    pub(crate) caretaker: Option<CredentialFiles>,
    /// Lets a log unit that has its thread to itself make brief syncs there.
    pub(crate) inline: Option<InlineJobs>,
}

#[derive(Default)]
pub(crate) enum ServerDirectories {
    /// A sequencer stores nothing.
    #[default]
    None,
    /// The directory of the only server.
    One(PathBuf),
    /// The directory of a machine, in which each server has a folder.
    Below(PathBuf),
}

impl ServerDirectories {
    fn of(&self, server: &ServerName) -> Option<PathBuf> {
        match self {
            Self::None => None,
            Self::One(path) => Some(path.clone()),
            Self::Below(path) => Some(path.join(server.on_machine()?.1.to_string())),
        }
    }
}

pub(super) struct ProcessPlatform {
    pub(super) resources: NodeResources,
    pub(super) credentials: Credentials,
    pub(super) clock: Clock,
    pub(super) tasks: Tasks,
    pub(super) cache: Option<CacheDisk>,
    /// Shared by all servers, so that a client has one allowance of denials.
    pub(super) auditor: Arc<Auditor>,
}

impl Platform for ProcessPlatform {
    fn limits(&self) -> ProcessLimits {
        read_limits()
    }

    fn path_of(&self, server: &ServerName) -> String {
        let path = self.resources.directories.of(server);
        path.unwrap_or_default().display().to_string()
    }

    fn open_disk(&self, server: &ServerName) -> Result<Arc<dyn Disk>, PlatformError> {
        let directories = &self.resources.directories;
        let path = directories
            .of(server)
            .ok_or("the server has no directory")?;
        let disk = FsDisk::at(&path).map_err(|why| Failure::file(&path, why))?;

        // The server syncs only what is inside its folder, not the folder's name.
        if let ServerDirectories::Below(machine) = directories {
            let synced = FsDisk::existing(machine).and_then(|disk| disk.sync_names());
            synced.map_err(|why| Failure::file(machine, why))?;
        }
        Ok(Arc::new(disk))
    }

    fn start_disk_threads(&self) -> Result<Option<DiskThreads>, PlatformError> {
        Ok(Some(DiskThreads::start(self.resources.inline.clone())?))
    }

    fn observe(
        &self,
        name: &ServerName,
        service: Arc<dyn Service>,
    ) -> Result<Arc<dyn Service>, PlatformError> {
        let service = Arc::new(ClientAudit::new(service, self.auditor.clone()));
        let Some(path) = &self.resources.audit else {
            return Ok(service);
        };
        let audited =
            AuditedService::open(service, name.clone(), path, self.clock.clone(), &self.tasks)?;
        Ok(Arc::new(audited))
    }

    fn credentials(&self) -> Option<Credentials> {
        Some(self.credentials.clone())
    }

    fn start_caretaker(
        &self,
        factory: CaretakerFactory,
    ) -> Result<RunningCaretaker, PlatformError> {
        let open = self.caretaker_endpoint()?;
        let thread = ClientThread::start("caretaker", move || {
            let endpoint = open()?;
            let caretaker = factory(endpoint.host, endpoint.caller, Some(endpoint.credentials))?;
            Ok((endpoint.transport, caretaker.run()))
        })?;
        Ok(Box::pin(thread.stop()))
    }

    fn start_archiver(&self, factory: ArchiverFactory) -> Result<RunningArchiver, PlatformError> {
        let open = self.caretaker_endpoint()?;
        let own = match &self.resources.directories {
            ServerDirectories::None => None,
            ServerDirectories::One(path) | ServerDirectories::Below(path) => {
                path.canonicalize().ok()
            }
        };
        let open_store = Arc::new(move |url: &str| open_archive(url, own.as_deref()));

        let thread = ClientThread::start("archiver", move || {
            let endpoint = open()?;
            let archiver = factory(endpoint.host, endpoint.caller, open_store)
                .with_inspectors([milonga_store::keys::keyspace::browse::inspector()])
                .with_inspectors(milonga_store::topics::browse::inspectors());
            Ok((endpoint.transport, archiver.run()))
        })?;
        Ok(Box::new(thread))
    }
}

/// Opens the place of the archive, unless that lies in the server's `own` directory.
fn open_archive(url: &str, own: Option<&Path>) -> Result<SharedStore, StoreError> {
    let location = BackupLocation::from_absolute_url(url)?;
    if let BackupLocation::Folder(path) = &location
        && let Some(existing) = path.ancestors().find_map(|it| it.canonicalize().ok())
        && own.is_some_and(|own| existing.starts_with(own))
    {
        let why = "the folder lies in the server's own directory, and would be lost with it; use another disk";
        return Err(StoreError::Refused(why.to_owned()));
    }
    location.open()
}

impl ProcessPlatform {
    /// Opens a client with the caretaker's certificate, on the thread that calls the result.
    fn caretaker_endpoint(
        &self,
    ) -> Result<impl FnOnce() -> Outcome<Endpoint> + Send + use<>, PlatformError> {
        let files = self.resources.caretaker.clone();
        let files = files.ok_or("the caretaker has no certificate")?;
        let trust = self.credentials.trust();
        let cache = self.cache.clone();

        Ok(move || {
            let endpoint = Endpoint::open(&files, None, cache)?;
            endpoint.credentials.share_trust(trust);
            endpoint.reload_certificates(files);
            Ok(endpoint)
        })
    }
}
