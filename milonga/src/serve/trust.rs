//! The trust record of a process that is no machine: it polls the layout for it, and keeps the
//! newest one in a file for its next start.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_host::disk::replace_file;
use milonga_host::trust::TRUST_FILES;
use milonga_host::{FsDisk, SharedTrust, Tasks, run_blocking};
use milonga_wire::TrustRecord;

use crate::failure::{Failure, Outcome};

/// Pause between two reads of the layout.
const POLL_PAUSE: Duration = Duration::from_secs(2);

/// The file with the trust record of a process.
#[derive(Clone, Debug)]
pub(crate) struct TrustFile {
    dir: PathBuf,
    /// Its name, and that of its next version.
    names: [String; 2],
}

impl TrustFile {
    /// The file in the directory of a machine or a server.
    pub(crate) fn in_directory(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            names: TRUST_FILES.map(str::to_owned),
        }
    }

    /// The file of a process without a directory, such as `app.trust.json` beside `app.pem`.
    /// Several processes may share it.
    pub(crate) fn beside(certificate: &Path) -> Self {
        let dir = certificate.parent().filter(|it| *it != Path::new(""));
        let stem = certificate.file_stem().unwrap_or_default().display();
        let [name, next] = TRUST_FILES.map(|name| format!("{stem}.{name}"));
        let writer = milonga_host::Random::real().below(u64::MAX);
        Self {
            dir: dir.unwrap_or(Path::new(".")).to_owned(),
            names: [name, format!("{next}-{writer:x}")],
        }
    }

    /// The stored record, or an empty one.
    pub(crate) fn read(&self) -> Outcome<Arc<TrustRecord>> {
        let path = self.dir.join(&self.names[0]);
        let advice = "delete it, and the process reads it from its cluster again";
        match milonga_host::fs::read_regular(&path) {
            Ok(text) => serde_json::from_str(&text)
                .map_err(|why| Failure::file(&path, format!("{why}; {advice}"))),
            Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(Arc::default())
            }
            Err(why) => Err(Failure::file(&path, why)),
        }
    }

    /// Replaces the stored record, durably and in one step.
    pub(crate) fn write(&self, record: &TrustRecord) -> Outcome {
        let [name, next] = &self.names;
        let text = serde_json::to_vec(record).expect("all of it can be encoded");
        FsDisk::existing(&self.dir)
            .and_then(|disk| replace_file(&disk, (next, name), &text))
            .map_err(|why| Failure::file(&self.dir.join(name), why))
    }

    /// Gives `trust` the stored record, and from then on that of the newest layout of `log`,
    /// until `tasks` end.
    pub(crate) fn follow(self, log: &Log, tasks: &Tasks, trust: SharedTrust) -> Outcome {
        let stored = self.read()?;
        if stored != trust.record() {
            trust.set(stored);
        }

        // One attempt for each poll.
        let polled = log.with_deadline(Duration::ZERO);
        tasks.spawn_essential("trust", async move {
            let clock = &polled.host().clock;
            loop {
                if let Ok(newest) = polled.newest_layout().await
                    && newest.layout.trust != trust.record()
                {
                    let (file, record) = (self.clone(), Arc::clone(&newest.layout.trust));
                    trust.set(Arc::clone(&record));
                    run_blocking(clock, move || file.write_or_warn(&record)).await;
                }
                clock.sleep(POLL_PAUSE).await;
            }
        });
        Ok(())
    }

    fn write_or_warn(&self, record: &TrustRecord) {
        if let Err(error) = self.write(record) {
            tracing::warn!(%error, "the trust record is not stored; after a restart, revoked certificates are accepted until the layout is read");
        }
    }
}
