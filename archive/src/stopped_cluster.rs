//! The directories of a cluster that does not run.

mod verify;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use milonga_host::Disk;
use milonga_host::fs::FsDisk;
use milonga_layout::ProgressTable;
use milonga_logunit::store::OpenError;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{DecidedLayout, Identity, Layout, Position};

/// The given directories cannot be read as one stopped cluster. None of them was changed.
#[derive(Debug, thiserror::Error)]
pub enum StoppedClusterError {
    /// This directory does not exist.
    #[error("{0}: {1}; expected a server's directory")]
    NotFound(PathBuf, io::Error),
    /// The operating system refused to open this path as a directory.
    #[error("{0}: {1}; expected a server's directory")]
    Io(PathBuf, io::Error),
    /// The file that names this directory's server is damaged.
    #[error("{0}: {why}", why = OpenError::DamagedIdentity)]
    DamagedIdentity(PathBuf),
    /// This directory is in use, or cannot be read as that of a log unit.
    #[error("{0}: {1}")]
    UnitStore(PathBuf, OpenError),
    /// This directory of a layout server cannot be read.
    #[error("{0}: {1}")]
    LayoutStore(PathBuf, milonga_layout::OpenError),
    /// The directories contradict each other.
    #[error(
        "the directories belong to different clusters, or two are copies of one; expected each directory of one cluster once"
    )]
    NotOneCluster,
    /// No directory holds records.
    #[error("no directory is a log unit's; expected those of all units")]
    NoUnit,
}

/// Locked directories of a stopped cluster, with the newest decided layout among them.
pub struct StoppedCluster {
    pub(crate) units: Vec<StoreView>,
    /// Highest watermark known to any unit.
    pub(crate) watermark: Position,
    pub(crate) layout: Option<Layout>,
    /// The progress that units reported, for each layout server.
    reported: Vec<ProgressTable>,
    pub(crate) stream_names: BTreeSet<String>,
    /// Keep the directories locked.
    locks: Vec<FsDisk>,
}

impl StoppedCluster {
    /// Opens and locks the directories of log units and layout servers, given in any order.
    ///
    /// # Errors
    /// [`StoppedClusterError`].
    pub fn open(dirs: &[PathBuf]) -> Result<Self, StoppedClusterError> {
        let mut stopped = Self {
            units: vec![],
            watermark: Position::FIRST,
            layout: None,
            reported: vec![],
            stream_names: BTreeSet::new(),
            locks: vec![],
        };
        for dir in dirs {
            stopped.add(dir)?;
        }
        let clusters: BTreeSet<_> = stopped.units.iter().map(|unit| unit.cluster).collect();
        let clusters: BTreeSet<_> = stopped
            .layout
            .iter()
            .map(|layout| layout.cluster)
            .chain(clusters)
            .collect();
        let identities: BTreeSet<Identity> =
            stopped.units.iter().map(|unit| unit.identity).collect();
        if clusters.len() > 1 || identities.len() < stopped.units.len() {
            return Err(StoppedClusterError::NotOneCluster);
        }
        if stopped.units.is_empty() {
            return Err(StoppedClusterError::NoUnit);
        }
        for unit in &mut stopped.units {
            let reported = stopped
                .reported
                .iter()
                .filter_map(|it| it.of(unit.identity));
            // U13: the directory is an older copy.
            for reported in reported.filter(|reported| reported.batch > unit.batch) {
                (unit.lacks, unit.end) = (true, unit.end.max(reported.end));
            }
        }
        let watermark = stopped.units.iter().map(|unit| unit.watermark).max();
        stopped.watermark = watermark.unwrap_or_default();
        Ok(stopped)
    }

    /// The newest decided layout, if the directory of a layout server was given.
    pub fn layout(&self) -> Option<&Layout> {
        self.layout.as_ref()
    }

    fn add(&mut self, dir: &Path) -> Result<(), StoppedClusterError> {
        let disk = FsDisk::read_only(dir).map_err(|why| match why.kind() {
            io::ErrorKind::NotFound => StoppedClusterError::NotFound(dir.to_owned(), why),
            _ => StoppedClusterError::Io(dir.to_owned(), why),
        })?;
        match StoreView::open(&disk) {
            Ok(view) => self.units.push(view),
            Err(OpenError::OtherKind) => {
                disk.lock().map_err(|_| {
                    StoppedClusterError::UnitStore(dir.to_owned(), OpenError::InUse)
                })?;
                let found = milonga_layout::LayoutStore::read(&disk)
                    .map_err(|why| StoppedClusterError::LayoutStore(dir.to_owned(), why))?;
                self.reported
                    .extend(found.as_ref().map(|found| found.progress.clone()));
                let names = found.iter().flat_map(|found| found.stream_names.all());
                self.stream_names.extend(names.cloned());
                let decided = found.and_then(|found| found.decided.into_iter().next_back());
                let newest = self.layout.as_ref().map(|layout| layout.term);
                if let Some(DecidedLayout { layout, .. }) = decided
                    && newest.is_none_or(|newest| layout.term > newest)
                {
                    self.layout = Some(layout);
                }
            }
            Err(OpenError::DamagedIdentity) => {
                return Err(StoppedClusterError::DamagedIdentity(dir.to_owned()));
            }
            Err(error) => return Err(StoppedClusterError::UnitStore(dir.to_owned(), error)),
        }
        self.locks.push(disk);
        Ok(())
    }
}
