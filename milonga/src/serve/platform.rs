//! The real disks and threads of a node, and its audit log.

use std::path::PathBuf;
use std::sync::Arc;

use milonga_frontend_server::login::Auditor;
use milonga_host::fs::FsDisk;
use milonga_host::{
    Clock, CredentialFiles, Credentials, Disk, DiskThreads, InlineJobs, Service, Tasks,
};
use milonga_node::{CaretakerFactory, Platform, PlatformError, ProcessLimits, RunningCaretaker};
use milonga_wire::ServerName;

use super::audit::AuditedService;
use super::client_audit::ClientAudit;
use super::client_thread::ClientThread;
use super::endpoint::Endpoint;
use super::limits::read_limits;
use crate::failure::Failure;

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
        let files = self.resources.caretaker.clone();
        let files = files.ok_or("the caretaker has no certificate")?;
        let trust = self.credentials.trust();

        let thread = ClientThread::start("caretaker", move || {
            let endpoint = Endpoint::open(&files, None)?;
            endpoint.credentials.share_trust(trust);
            endpoint.reload_certificates(files);
            let caretaker = factory(endpoint.host, endpoint.caller, Some(endpoint.credentials))?;
            Ok((endpoint.transport, caretaker.run()))
        })?;
        Ok(Box::pin(thread.stop()))
    }
}
