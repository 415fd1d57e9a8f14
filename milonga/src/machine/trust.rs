//! The certificates of a running machine, as its node uses them to follow the trust record.

use std::path::PathBuf;
use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, CredentialFiles, Peer, Transport};
use milonga_node::{MachineTrust, PlatformError};
use milonga_wire::{
    AuthorityEntry, HeldCertificate, KeyDigest, MachineEntry, PinnedKey, SecretText, TrustRecord,
};

use super::certificates::AUTHORITY_DAYS;
use super::directory::MachineDirectory;
use crate::failure::Outcome;
use crate::serve::endpoint::Endpoint;

pub(super) struct CertificatesInUse {
    directory: Arc<Mutex<MachineDirectory>>,
    files: CredentialFiles,
    transport: Transport,
    clock: Clock,
    /// The folder of the authority, unless the machine's certificate comes from outside.
    certs: Option<PathBuf>,
    /// The authority in that folder, once the machine shows a certificate of it.
    authority: Mutex<Option<KeyDigest>>,
}

impl CertificatesInUse {
    /// Gives `endpoint` the record that `directory` has stored.
    pub(super) fn new(
        directory: &Arc<Mutex<MachineDirectory>>,
        files: &CredentialFiles,
        endpoint: &Endpoint,
    ) -> Outcome<Self> {
        let opened = directory.lock();
        endpoint.credentials.trust().set(opened.trust());

        let certs = (!opened.state().has_outside_certificate).then(|| opened.certs());
        let issuing = certs.as_deref().map(milonga_certs::issuing_authority);
        Ok(Self {
            authority: Mutex::new(issuing.transpose()?.map(|it| it.key)),
            directory: Arc::clone(directory),
            files: files.clone(),
            transport: endpoint.transport.clone(),
            clock: endpoint.host.clock.clone(),
            certs,
        })
    }

    fn certs(&self) -> Result<&PathBuf, PlatformError> {
        let why = "this machine has a certificate from outside, and no authority";
        Ok(self.certs.as_ref().ok_or(why)?)
    }

    fn store(&self, record: &Arc<TrustRecord>) -> Outcome {
        let mut directory = self.directory.lock();
        directory.save_trust(record)?;
        let Some(certs) = &self.certs else {
            return Ok(());
        };

        directory.renew(&self.clock)?;
        self.transport.credentials().reload(&self.files)?;
        *self.authority.lock() = Some(milonga_certs::issuing_authority(certs)?.key);
        Ok(())
    }
}

impl MachineTrust for CertificatesInUse {
    fn record(&self) -> Arc<TrustRecord> {
        self.transport.credentials().trust().record()
    }

    fn apply(&self, record: &Arc<TrustRecord>) -> Result<(), PlatformError> {
        // The files come first, since the record makes the caretaker and the front ends read them.
        let stored = self.store(record);
        if stored.is_ok() || self.record() != *record {
            let trust = self.transport.credentials().trust();
            trust.set(Arc::clone(record));
        }
        Ok(stored?)
    }

    fn pin(&self) -> PinnedKey {
        let credentials = self.transport.credentials();
        PinnedKey {
            machine: credentials.identity().name,
            key: credentials.key(),
            not_after: (credentials.not_after_ms() / 1_000).cast_signed(),
            authority: *self.authority.lock(),
        }
    }

    fn issued(&self) -> Result<Vec<HeldCertificate>, PlatformError> {
        let Some(certs) = &self.certs else {
            return Ok(vec![]);
        };
        let now = (self.clock.wall_ms() / 1_000).cast_signed();
        let held =
            milonga_certs::held_certificates(certs, &self.pin().machine, &self.record(), now);
        Ok(held?)
    }

    fn propose_authority(&self) -> Result<[AuthorityEntry; 2], PlatformError> {
        let certs = self.certs()?;
        Ok([
            milonga_certs::issuing_authority(certs)?,
            milonga_certs::propose_authority(certs, &self.clock, AUTHORITY_DAYS)?,
        ])
    }

    fn load_keys(&self) -> Result<SecretText, PlatformError> {
        let keys = milonga_certs::load_keys(self.certs()?, &self.record())?;
        Ok(SecretText(keys))
    }

    fn store_keys(&self, keys: &SecretText) -> Result<(), PlatformError> {
        Ok(milonga_certs::store_keys(self.certs()?, &keys.0)?)
    }

    fn reconnect(&self, machine: &MachineEntry) {
        self.transport.reconnect(&Peer {
            name: Some(machine.name.clone()),
            ..Peer::at(machine.address.clone(), None)
        });
    }
}
