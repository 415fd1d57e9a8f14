//! The directory of a machine.
//!
//! ```text
//! machine.json   its name, its cluster, how far its first start has come, and other machines
//! milonga.toml   an admin's cluster file
//! trust.json     the newest trust record that it knows
//! certs/         the authority and its key, and the certificates of the machine and the admin
//! layout/        the layout server
//! unit-1/ …      the log units
//! set-aside/     data of another history than the cluster's, if it ever had one
//! damaged/       directories of the layout server that could not be read, if any
//! ```
//! With a certificate from outside it has no `certs/`, and no `milonga.toml`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::disk::replace_file;
use milonga_host::fs::FsDisk;
use milonga_host::{Clock, Credentials, Disk, Moment};
use milonga_wire::{Address, Caller, ClusterId, MachineServer, ServerName, TrustRecord, WriteMode};
use serde::{Deserialize, Serialize};

use super::certificates::{ADMIN, OwnCertificates, client_config, files_of};
use crate::dev::CLUSTER_FILE;
use crate::failure::{Failure, Outcome};
use crate::serve::trust::TrustFile;

const STATE_FILE: &str = "machine.json";
/// An empty file that lets the next start begin a cluster (JOIN-3). The machine can delete it even
/// if another user has made it.
pub(super) const FOUNDING_REQUEST: &str = "new-cluster";
const CERTS: &str = "certs";
/// Interval at which certificates are checked for a renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// The contents of `machine.json`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MachineRecord {
    pub(super) stage: Stage,
    /// Its cluster and its name, once it has a certificate.
    pub(super) member: Option<(ClusterId, ServerName)>,
    /// True if its certificate comes from outside.
    pub(super) has_outside_certificate: bool,
    /// Other machines, through which it finds its cluster.
    pub(super) peers: Vec<Address>,
}

/// The progress of a machine's first start.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    /// No cluster is known to list it.
    #[default]
    New,
    /// It begins a cluster, which `restores` a backup or is empty.
    Founding { writes: WriteMode, restores: bool },
    /// It may have used a token, with this secret.
    Joining { secret: String },
    /// A layout has listed it. It never begins a cluster again.
    Member,
}

/// The directory, which no other process uses while this value exists.
pub(super) struct MachineDirectory {
    path: PathBuf,
    disk: FsDisk,
    state: MachineRecord,
    /// The contents of `trust.json`.
    trust: Arc<TrustRecord>,
    /// The certificates to renew, and their last check.
    renewed: Option<(OwnCertificates, Moment)>,
    /// The addresses in the cluster file, once this process has written it.
    written: Vec<Address>,
    reported: Option<String>,
}

impl MachineDirectory {
    /// Opens the directory at `path`, which is created if it is missing.
    pub(super) fn open(path: &Path) -> Outcome<Self> {
        let failed = |why| Failure::file(path, why);
        let disk = FsDisk::at(path).map_err(failed)?;
        disk.lock().map_err(|why| match why.kind() {
            ErrorKind::ResourceBusy => Failure::conflict(format!(
                "{} is in use by another process; stop it, or use another directory",
                path.display()
            )),
            _ => failed(why),
        })?;

        let file = path.join(STATE_FILE);
        let state = match milonga_host::fs::read_regular(&file) {
            Ok(text) => serde_json::from_str(&text).map_err(|why| {
                Failure::file(
                    &file,
                    format!("{why}; restore it, or join with an empty directory"),
                )
            })?,
            Err(why) if why.kind() == ErrorKind::NotFound => {
                check_unused(path, &disk.list().map_err(failed)?)?;
                MachineRecord::default()
            }
            Err(why) => return Err(Failure::file(&file, why)),
        };

        Ok(Self {
            path: path.to_owned(),
            disk,
            state,
            trust: TrustFile::in_directory(path).read()?,
            renewed: None,
            written: vec![],
            reported: None,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn certs(&self) -> PathBuf {
        self.path.join(CERTS)
    }

    pub(super) fn state(&self) -> &MachineRecord {
        &self.state
    }

    pub(super) fn trust(&self) -> Arc<TrustRecord> {
        Arc::clone(&self.trust)
    }

    /// Changes `trust.json`, durably and in one step.
    pub(super) fn save_trust(&mut self, record: &Arc<TrustRecord>) -> Outcome {
        if self.trust != *record {
            TrustFile::in_directory(&self.path).write(record)?;
            self.trust = Arc::clone(record);
        }
        Ok(())
    }

    /// The numbers of the log units that have a directory.
    pub(super) fn units(&self) -> Outcome<Vec<u16>> {
        let names = self
            .disk
            .list()
            .map_err(|why| Failure::file(&self.path, why))?;
        let number = |name: &String| match MachineServer::of_path(name)? {
            MachineServer::Unit(number) => Some(number),
            MachineServer::Layout | MachineServer::Sequencer => None,
        };
        Ok(names.iter().filter_map(number).collect())
    }

    /// Changes `machine.json`, durably and in one step.
    pub(super) fn update(&mut self, change: impl FnOnce(&mut MachineRecord)) -> Outcome {
        let mut state = self.state.clone();
        change(&mut state);
        if state != self.state {
            let text = serde_json::to_string_pretty(&state).expect("all of it can be encoded");
            self.write(STATE_FILE, &text)?;
            self.state = state;
        }
        Ok(())
    }

    /// Replaces the file `name`, durably and in one step.
    pub(super) fn write(&self, name: &str, text: &str) -> Outcome {
        replace_file(&self.disk, (&format!("{name}.new"), name), text.as_bytes())
            .map_err(|why| Failure::file(&self.path.join(name), why))
    }

    /// Checks that the directory belongs to the holder of this certificate, or to no machine yet.
    pub(super) fn claim(&mut self, caller: &Caller, is_outside: bool) -> Outcome {
        let path = self.path.display();
        match &self.state.member {
            Some((cluster, _)) if *cluster != caller.cluster => Err(Failure::conflict(format!(
                "{path} belongs to cluster {cluster}, and the certificate to cluster {}; use the right certificate, or an empty directory",
                caller.cluster
            ))),
            Some((_, name)) if *name != caller.name => Err(Failure::conflict(format!(
                "{path} belongs to {name}, and the certificate to {}; use the right certificate, or an empty directory",
                caller.name
            ))),
            Some(_) => Ok(()),
            None => self.update(|state| {
                state.member = Some((caller.cluster, caller.name.clone()));
                state.has_outside_certificate = is_outside;
            }),
        }
    }

    /// Remembers other machines. With `has_admin`, they are named in the cluster file, too, after
    /// this machine at `own`.
    pub(super) fn save_peers(
        &mut self,
        peers: Vec<Address>,
        own: &Address,
        has_admin: bool,
    ) -> Outcome {
        let all = [std::slice::from_ref(own), &peers].concat();
        self.update(|state| state.peers = peers)?;
        if !has_admin || self.written == all {
            return Ok(());
        }
        let config = client_config(all.clone(), files_of(Path::new(CERTS), ADMIN));

        let text = toml::to_string(&config).map_err(Failure::failed)?;
        let note = "# An admin's cluster file. `milonga start` rewrites it, so change only a copy.";
        self.write(CLUSTER_FILE, &format!("{note}\n{text}"))?;
        self.written = all;
        Ok(())
    }

    /// Issues the `certificates` that are due, now and from now on.
    pub(super) fn keep_current(&mut self, certificates: OwnCertificates, clock: &Clock) -> Outcome {
        if let Err(error) = milonga_certs::open_ledger(&certificates.dir) {
            self.report(&error.into());
        }

        let renewed = certificates.renew(&self.trust, clock);
        // On a full disk the present ones may still do.
        if renewed.is_err() && Credentials::load(&certificates.files(), clock).is_err() {
            renewed?;
        }
        self.renewed = Some((certificates, clock.now()));
        Ok(())
    }

    /// Issues the certificates that are due, or that the stored trust record asks for.
    pub(super) fn renew(&self, clock: &Clock) -> Outcome {
        if let Some((certificates, _)) = &self.renewed {
            certificates.renew(&self.trust, clock)?;
        }
        Ok(())
    }

    /// Renews the certificates if their time has come, and has `credentials` read them.
    pub(super) fn renew_when_due(&mut self, clock: &Clock, credentials: &Credentials) -> Outcome {
        if let Some((certificates, checked)) = &mut self.renewed
            && clock.now().since(*checked) >= RENEWAL_INTERVAL
        {
            *checked = clock.now();
            if certificates.renew(&self.trust, clock)? {
                credentials.request_reload();
            }
        }
        Ok(())
    }

    /// Logs a failure to write a file, unless it repeats the previous one.
    pub(super) fn report(&mut self, failure: &Failure) {
        let text = failure.to_string();
        if self.reported.as_ref() != Some(&text) {
            tracing::warn!("{text}");
            self.reported = Some(text);
        }
    }
}

/// Lets the next start on the directory at `path` begin a cluster (JOIN-3).
pub(crate) fn request_founding(path: &Path) -> Outcome {
    if path.join(STATE_FILE).exists() {
        return Err(Failure::conflict(format!(
            "{} is the directory of a machine already; use an empty one for a new cluster",
            path.display()
        )));
    }
    let created = FsDisk::at(path).and_then(|_| std::fs::write(path.join(FOUNDING_REQUEST), ""));
    created.map_err(|why| Failure::file(path, why))
}

/// Refuses a directory with `names` that another command has made, or that has lost its
/// `machine.json`.
fn check_unused(path: &Path, names: &[String]) -> Outcome {
    let is_used = |name: &&String| {
        MachineServer::of_path(name).is_some()
            || [CLUSTER_FILE, "identity", "processes.json"].contains(&name.as_str())
    };
    names.iter().find(is_used).map_or(Ok(()), |name| {
        Err(Failure::conflict(format!(
            "{} has `{name}`, but is not the directory of a machine; use an empty one",
            path.display()
        )))
    })
}
