//! The directory of a running machine, as its node uses it.

use std::sync::Arc;

use milonga_certs::CertificatePair;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Credentials};
use milonga_node::{MachineFiles, MachineTrust, PlatformError};
use milonga_wire::Address;

use super::directory::{MachineDirectory, Stage};
use super::set_aside;

pub(super) struct DirectoryInUse {
    pub(super) directory: Arc<Mutex<MachineDirectory>>,
    pub(super) trust: Arc<dyn MachineTrust>,
    pub(super) address: Address,
    pub(super) clock: Clock,
    /// The machine's certificate, unless it comes from outside.
    pub(super) own_credentials: Option<Credentials>,
}

impl MachineFiles for DirectoryInUse {
    fn units(&self) -> Result<Vec<u16>, PlatformError> {
        Ok(self.directory.lock().units()?)
    }

    fn is_new(&self) -> bool {
        self.directory.lock().state().stage != Stage::Member
    }

    fn save_membership(&self) -> Result<(), PlatformError> {
        let mut directory = self.directory.lock();
        Ok(directory.update(|state| state.stage = Stage::Member)?)
    }

    fn refresh(&self, peers: Vec<Address>) {
        let mut directory = self.directory.lock();
        let mut saved = directory.save_peers(peers, &self.address, self.own_credentials.is_some());
        if let (Ok(()), Some(credentials)) = (&saved, &self.own_credentials) {
            saved = directory.renew_when_due(&self.clock, credentials);
        }

        if let Err(error) = saved {
            directory.report(&error);
        }
    }

    fn retire_layout_directory(&self) -> Result<Option<String>, PlatformError> {
        let directory = self.directory.lock();
        if directory.state().peers.len() < 2 {
            return Ok(None);
        }

        let moved = set_aside::move_damaged_layout(directory.path())?;
        Ok(Some(moved.display().to_string()))
    }

    fn has_set_aside(&self) -> bool {
        set_aside::exists_in(self.directory.lock().path())
    }

    fn authority(&self) -> Option<Result<CertificatePair, PlatformError>> {
        self.own_credentials.as_ref()?;
        let loaded = milonga_certs::load_authority(&self.directory.lock().certs());
        Some(loaded.map_err(Into::into))
    }

    fn trust(&self) -> Option<Arc<dyn MachineTrust>> {
        Some(Arc::clone(&self.trust))
    }
}
