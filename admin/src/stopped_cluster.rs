//! The directories of a cluster that does not run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use milonga_host::Disk;
use milonga_host::fs::FsDisk;
use milonga_layout::ProgressTable;
use milonga_logunit::store::OpenError;
use milonga_logunit::store::view::StoreView;
use milonga_wire::{DecidedLayout, Identity, Layout, Position};

use crate::failure::{Failure, Outcome};

/// Locked directories of a stopped cluster, with the newest decided layout among them.
pub(crate) struct StoppedCluster {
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
    pub(crate) fn open(dirs: &[PathBuf]) -> Outcome<Self> {
        let mut stopped = Self {
            units: vec![],
            watermark: Position::FIRST,
            layout: None,
            reported: vec![],
            stream_names: BTreeSet::new(),
            locks: vec![],
        };
        for dir in dirs {
            stopped
                .add(dir)
                .map_err(|failure| failure.about(dir.display()))?;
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
            return Err(Failure::conflict(
                "the directories belong to different clusters, or two are copies of one; expected each directory of one cluster once",
            ));
        }
        if stopped.units.is_empty() {
            return Err(Failure::usage(
                "no directory is a log unit's; expected those of all units",
            ));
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

    fn add(&mut self, dir: &Path) -> Outcome {
        let disk = FsDisk::read_only(dir).map_err(|why| match why.kind() {
            std::io::ErrorKind::NotFound => {
                Failure::not_found(format!("{why}; expected a server's directory"))
            }
            _ => Failure::failed(format!("{why}; expected a server's directory")),
        })?;
        match StoreView::open(&disk) {
            Ok(view) => self.units.push(view),
            Err(OpenError::OtherKind) => {
                disk.lock().map_err(|_| Failure::from(OpenError::InUse))?;
                let found = milonga_layout::LayoutStore::read(&disk)?;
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
            Err(error @ OpenError::DamagedIdentity) => {
                return Err(Failure::damage(error));
            }
            Err(error) => return Err(error.into()),
        }
        self.locks.push(disk);
        Ok(())
    }
}
