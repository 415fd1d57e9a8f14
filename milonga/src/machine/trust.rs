//! The certificates of a running machine, as its node uses them to follow the trust record.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, CredentialFiles, Peer, Transport};
use milonga_node::{MachineTrust, PlatformError};
use milonga_wire::{
    AuthorityEntry, HeldCertificate, IssuedCertificate, KeyDigest, MachineEntry, PinnedKey,
    SecretText, TrustRecord,
};

use super::certificates::{ADMIN, AUTHORITY_DAYS};
use super::directory::MachineDirectory;
use crate::failure::Outcome;
use crate::serve::endpoint::Endpoint;

const DAY_SECONDS: u64 = 86_400;

pub(super) struct CertificatesInUse {
    directory: Arc<Mutex<MachineDirectory>>,
    files: CredentialFiles,
    transport: Transport,
    clock: Clock,
    /// The folder of the authority, unless the machine's certificate comes from outside.
    certs: Option<PathBuf>,
    /// The keys in that folder, once the machine shows a certificate of its authority.
    stored: Mutex<Option<StoredKeys>>,
    /// The certificates of clients in the ledger, and its length when they were read.
    ledger: Mutex<(usize, Arc<[IssuedCertificate]>)>,
}

#[derive(Clone, Copy)]
struct StoredKeys {
    authority: KeyDigest,
    next: Option<KeyDigest>,
}

impl StoredKeys {
    fn read(certs: &Path) -> Outcome<Self> {
        Ok(Self {
            authority: milonga_certs::issuing_authority(certs)?.key,
            next: milonga_certs::next_key(certs),
        })
    }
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
        Ok(Self {
            stored: Mutex::new(certs.as_deref().map(StoredKeys::read).transpose()?),
            ledger: Mutex::default(),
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

    /// In seconds since 1970.
    fn now(&self) -> i64 {
        (self.clock.wall_ms() / 1_000).cast_signed()
    }

    fn store(&self, record: &Arc<TrustRecord>) -> Outcome {
        let mut directory = self.directory.lock();
        directory.save_trust(record)?;
        let Some(certs) = &self.certs else {
            return Ok(());
        };

        directory.renew(&self.clock)?;
        self.transport.credentials().reload(&self.files)?;
        *self.stored.lock() = Some(StoredKeys::read(certs)?);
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
        // In whole days, so that a certificate for the next key needs no further report.
        let days = credentials.not_after_ms().div_ceil(DAY_SECONDS * 1_000);
        PinnedKey {
            machine: credentials.identity().name,
            key: credentials.key(),
            not_after: (days * DAY_SECONDS).cast_signed(),
            authority: self.stored.lock().map(|it| it.authority),
        }
    }

    fn next_key(&self) -> Option<KeyDigest> {
        self.stored.lock().and_then(|it| it.next)
    }

    fn issued(&self) -> Result<Vec<HeldCertificate>, PlatformError> {
        let Some(certs) = &self.certs else {
            return Ok(vec![]);
        };
        Ok(milonga_certs::held_certificates(
            certs,
            &self.record(),
            self.now(),
        )?)
    }

    fn client_certificates(&self) -> Result<Arc<[IssuedCertificate]>, PlatformError> {
        let Some(certs) = &self.certs else {
            return Ok(Arc::default());
        };

        let mut ledger = self.ledger.lock();
        let length = milonga_certs::ledger_length(certs);
        if length != ledger.0 {
            let mut authorities = self.record().authorities.clone();
            authorities.push(milonga_certs::issuing_authority(certs)?);
            let machine = self.transport.credentials().identity().name;
            let mut issued =
                milonga_certs::issued_certificates(certs, &machine, &authorities, self.now())?;
            // That key is in the machine's own cluster file, so it must end with the machine.
            issued.retain(|certificate| certificate.name.as_str() != ADMIN);
            *ledger = (length, issued.into());
        }
        Ok(Arc::clone(&ledger.1))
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
