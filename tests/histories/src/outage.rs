//! Outages: the whole cluster stops, and starts again in any order, up to two minutes apart.
//! Meanwhile one disk changes: it loses its data files or the end of one, is emptied, replaced by
//! an older copy, or exchanged with that of another unit.
//!
//! Everything that any unit of a chain still holds must be readable afterwards, and the cluster
//! healthy.

use std::fs::{File, rename};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use milonga_host::{Clock, Random};

use crate::cluster::{Cluster, Server};
use crate::sandbox::run;
use ::tests::sim::faults::{flip, pick};

/// Maximum time between the first start and the last one, drawn for each outage.
const APART: [Duration; 4] = [
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(40),
    Duration::from_secs(120),
];
/// Prefix of the copy of a unit's directory, beside the original.
const COPY: &str = "copy-of";

/// Damage to a disk.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DiskDamage {
    /// Nothing.
    No,
    /// All data files are deleted.
    Lost,
    /// The newest data file is deleted, or its end.
    Cut,
    /// The disk is empty.
    Empty,
    /// The disk has the contents of an earlier outage.
    Older,
    /// Two units have each other's disks. Both must refuse to start, and then get their own back.
    Exchanged,
}

impl DiskDamage {
    const ALL: [Self; 6] = [
        Self::No,
        Self::Lost,
        Self::Cut,
        Self::Empty,
        Self::Older,
        Self::Exchanged,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::No => "",
            Self::Lost => ", a disk lost its records",
            Self::Cut => ", a disk lost its newest records",
            Self::Empty => ", a disk empty",
            Self::Older => ", a disk older",
            Self::Exchanged => ", two disks exchanged",
        }
    }
}

/// State from one outage to the next.
#[derive(Default)]
pub(super) struct Outages {
    /// The unit whose directory was copied.
    copied: Option<String>,
}

impl Outages {
    /// Runs an outage. Returns the damage and the affected units.
    pub(super) async fn make(
        &mut self,
        cluster: &Cluster,
        random: &Random,
    ) -> Result<(String, String)> {
        let mut servers = cluster.servers()?;
        shuffle(random, &mut servers);
        for server in &servers {
            cluster.stop_one(&server.name, flip(random)).await?;
        }
        let mut units = servers.iter().filter(|server| server.role == "logunit");
        let unit = units.next().context("there are log units")?;
        let other = units.next().context("there are several")?;
        let mut whom = unit.name.clone();
        let mut spoilt = *pick(random, &DiskDamage::ALL);
        let dir = cluster.file(&whom);
        match spoilt {
            DiskDamage::No => {}
            DiskDamage::Lost => {
                for file in data_files(&dir)? {
                    std::fs::remove_file(file)?;
                }
            }
            DiskDamage::Cut => cut(&dir, random)?,
            DiskDamage::Empty => clear(&dir)?,
            DiskDamage::Older => match self.copied.take() {
                Some(copied) => {
                    let dir = cluster.file(&copied);
                    // A unit that was reset since then has another identity.
                    let copy = copy_of(&dir);
                    let name = "identity";
                    if std::fs::read(copy.join(name))? == std::fs::read(dir.join(name))? {
                        clear(&dir)?;
                        copy_all(&copy, &dir)?;
                        whom = copied;
                    } else {
                        spoilt = DiskDamage::No;
                    }
                }
                None => spoilt = DiskDamage::No,
            },
            DiskDamage::Exchanged => {
                exchange(cluster, unit, other)?;
                whom = format!("{whom} {}", other.name);
            }
        }
        if self.copied.is_none() {
            let dir = cluster.file(&other.name);
            if spoilt != DiskDamage::Exchanged {
                let copy = copy_of(&dir);
                std::fs::create_dir_all(&copy)?;
                clear(&copy)?;
                copy_all(&dir, &copy)?;
                self.copied = Some(other.name.clone());
            }
        }
        let apart = *pick(random, &APART);
        let are_theirs = |server: &Server| {
            spoilt != DiskDamage::Exchanged || ![&unit.name, &other.name].contains(&&server.name)
        };
        let starts = servers.iter().map(|server| {
            let after = random.jittered(apart);
            async move {
                Clock::real().sleep(after).await;
                match cluster.restart(&server.name).await {
                    Ok(()) if !are_theirs(server) => {
                        bail!("{} starts on what belongs to another", server.name)
                    }
                    Err(_) if !are_theirs(server) => Ok(()),
                    started => started,
                }
            }
        });
        try_join_all(starts).await?;
        if spoilt == DiskDamage::Exchanged {
            exchange(cluster, unit, other)?;
            for unit in [unit, other] {
                cluster.restart(&unit.name).await?;
            }
        }

        // With `trust-restarted=never`, its chain waits for the former unit until an operator
        // vouches for the others.
        if spoilt == DiskDamage::Empty {
            let heal = ["cluster", "heal", "--trust-restarted", "--deadline", "120s"];
            cluster.ask(&heal).await?;
        }

        let whom = format!("{whom}, started within {} s", apart.as_secs());
        Ok((spoilt.name().to_owned(), whom))
    }
}

fn shuffle<T>(random: &Random, items: &mut [T]) {
    for last in (1..items.len()).rev() {
        items.swap(last, random.below(last as u64 + 1) as usize);
    }
}

/// The data files, oldest first.
fn data_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = vec![];
    for entry in std::fs::read_dir(dir)? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|name| name == "data"));
    files.sort();
    Ok(files)
}

/// Deletes the newest data file, or its end.
fn cut(dir: &Path, random: &Random) -> Result<()> {
    let files = data_files(dir)?;
    let newest = files.last().context("a unit has files")?;
    let length = newest.metadata()?.len();
    match random.below(3) {
        0 => std::fs::remove_file(newest)?,
        1 => File::options()
            .write(true)
            .open(newest)?
            .set_len(length.saturating_sub(64))?,
        _ => File::options()
            .write(true)
            .open(newest)?
            .set_len(random.below(length + 1))?,
    }
    Ok(())
}

fn clear(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(path)?;
        } else {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

fn copy_of(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    dir.with_file_name(format!("{COPY}-{name}"))
}

fn copy_all(from: &Path, to: &Path) -> Result<()> {
    let from = from.join(".");
    let to = to.display().to_string();
    run(
        "cp",
        &["-a", "--sparse=always", &from.display().to_string(), &to],
    )
}

/// Exchanges the directories of two units.
fn exchange(cluster: &Cluster, one: &Server, other: &Server) -> Result<()> {
    let one = cluster.file(&one.name);
    let other = cluster.file(&other.name);
    let aside = copy_of(&one).with_extension("aside");
    rename(&one, &aside)?;
    rename(&other, &one)?;
    Ok(rename(&aside, &other)?)
}
