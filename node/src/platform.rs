//! All that a node gets from its process, or from the simulator, beyond a [`Host`].

use std::sync::Arc;

use crate::caretaker::{Caretaker, CaretakerRoleError};
use milonga_archive::archive::{Archiver, StoreOpener};
use milonga_certs::CertificatePair;
use milonga_host::{BoxFuture, Credentials, Disk, DiskThreads, Host, Service};
use milonga_wire::{
    Address, AuthorityEntry, Caller, HeldCertificate, IssuedCertificate, KeyDigest, MachineEntry,
    PinnedKey, SecretText, ServerName, TrustRecord,
};

use crate::budget::ProcessLimits;
use crate::error::PlatformError;

/// Makes a caretaker on the host and with the certificate that the platform gives it.
pub type CaretakerFactory = Box<
    dyn FnOnce(Host, Caller, Option<Credentials>) -> Result<Caretaker, CaretakerRoleError> + Send,
>;

/// Stops a caretaker, and waits for its end. A drop stops it without waiting.
pub type RunningCaretaker = BoxFuture<'static, ()>;

/// Makes an archiver on the host, and with the certificate and the stores, of the platform.
pub type ArchiverFactory = Box<dyn FnOnce(Host, Caller, StoreOpener) -> Archiver + Send>;

/// Stops an archiver when it is dropped. Nothing waits for that: it may be stuck in a folder.
pub type RunningArchiver = Box<dyn Send>;

/// The disks and threads of a node.
pub trait Platform: Send + Sync + 'static {
    /// The open files and the memory that the node divides among its roles.
    fn limits(&self) -> ProcessLimits;

    /// The path of the directory of `server`, for messages.
    fn path_of(&self, server: &ServerName) -> String;

    /// Opens the directory of `server`. A missing one is created, durably. May block.
    ///
    /// # Errors
    /// If the directory cannot be used.
    fn open_disk(&self, server: &ServerName) -> Result<Arc<dyn Disk>, PlatformError>;

    /// Starts the thread for the disk of a log unit; `None` if disks never block.
    ///
    /// # Errors
    /// If there can be no more threads.
    fn start_disk_threads(&self) -> Result<Option<DiskThreads>, PlatformError>;

    /// Puts an observer, such as the audit log, in front of the service of a server or a machine.
    ///
    /// # Errors
    /// If the observer does not start.
    fn observe(
        &self,
        name: &ServerName,
        service: Arc<dyn Service>,
    ) -> Result<Arc<dyn Service>, PlatformError>;

    /// The node's certificate, if its network uses one.
    fn credentials(&self) -> Option<Credentials>;

    /// Runs a caretaker on a host of its own: its snapshots would hold up the servers.
    ///
    /// # Errors
    /// If it has no usable certificate, socket or thread.
    fn start_caretaker(&self, factory: CaretakerFactory)
    -> Result<RunningCaretaker, PlatformError>;

    /// Runs an archiver on a host of its own, with the caretaker's certificate. Compression and a
    /// slow folder would hold up the caretaker.
    ///
    /// # Errors
    /// As for [`Platform::start_caretaker`].
    fn start_archiver(&self, factory: ArchiverFactory) -> Result<RunningArchiver, PlatformError>;
}

/// The directory of a machine, apart from the files of its servers.
pub trait MachineFiles: Send + Sync + 'static {
    /// The numbers of the log units that have a directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn units(&self) -> Result<Vec<u16>, PlatformError>;

    /// True until [`MachineFiles::save_membership`] is called, in this process or an earlier one.
    fn is_new(&self) -> bool;

    /// Records durably that a layout has listed the machine.
    ///
    /// # Errors
    /// If the directory cannot be written.
    fn save_membership(&self) -> Result<(), PlatformError>;

    /// Remembers `peers` for the next start, and renews certificates that are due. It is called
    /// about once a second. It returns no error, since a full disk must not stop the servers.
    fn refresh(&self, peers: Vec<Address>);

    /// Moves the directory of the layout server out of the way, durably, and returns its new path.
    /// Does nothing if the cluster had fewer than three machines: no majority could replace it.
    ///
    /// # Errors
    /// If the directory cannot be moved.
    fn retire_layout_directory(&self) -> Result<Option<String>, PlatformError>;

    /// True if it keeps data of another history than the cluster's.
    fn has_set_aside(&self) -> bool;

    /// Reads the cluster's authority with its key; `None` if certificates come from outside.
    fn authority(&self) -> Option<Result<CertificatePair, PlatformError>>;

    /// The machine's certificates, if its network uses any.
    fn trust(&self) -> Option<Arc<dyn MachineTrust>> {
        None
    }
}

/// The certificates and keys of a machine, as the trust record concerns them. The methods that can
/// fail wait for the disk.
pub trait MachineTrust: Send + Sync + 'static {
    /// The record by which the machine checks its peers.
    fn record(&self) -> Arc<TrustRecord>;

    /// Stores `record`, and checks all peers by it. If the machine holds the key of the current
    /// authority, it issues with that from now on, beginning with its own certificates.
    ///
    /// # Errors
    /// If the directory cannot be written. The record then holds until the process ends.
    fn apply(&self, record: &Arc<TrustRecord>) -> Result<(), PlatformError>;

    /// The key that the machine proves in new connections, and the authority that it issues with.
    fn pin(&self) -> PinnedKey;

    /// The key that the machine has made for its authority, and takes once that is pinned.
    fn next_key(&self) -> Option<KeyDigest>;

    /// The certificates that the machine has issued with the authorities of its record.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn issued(&self) -> Result<Vec<HeldCertificate>, PlatformError>;

    /// The valid certificates that the machine has issued for clients, besides its own admin. It is
    /// called at each poll.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn client_certificates(&self) -> Result<Arc<[IssuedCertificate]>, PlatformError>;

    /// Returns the authority that the machine issues with, and a new one whose key it has stored.
    ///
    /// # Errors
    /// If the directory cannot be written.
    fn propose_authority(&self) -> Result<[AuthorityEntry; 2], PlatformError>;

    /// The keys that it holds of the authorities in its record.
    ///
    /// # Errors
    /// If the directory cannot be read.
    fn load_keys(&self) -> Result<SecretText, PlatformError>;

    /// Stores the keys of another machine, durably.
    ///
    /// # Errors
    /// If the directory cannot be written.
    fn store_keys(&self, keys: &SecretText) -> Result<(), PlatformError>;

    /// Makes the next call to `machine` prove the present key: an open connection may be older.
    fn reconnect(&self, machine: &MachineEntry);
}
