//! Faults that need root: lost packets, in one direction or both; disks that fail, are full, or
//! lie; power failures.
//!
//! They use the network and mount namespaces of the run ([`super::sandbox`]). Rules of nftables
//! drop packets silently, and `strace` replaces the results of syncs.

use std::process::Stdio;

use anyhow::{Context, Result};
use rustix::process::Signal;
use tokio::process::{Child, Command};

use crate::cluster::{Cluster, Server, signal_to};
use crate::disks::Disks;
use crate::sandbox::run;

/// A fault of one server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Harm {
    /// Receives no packets.
    Deaf,
    /// All packets that it sends are lost.
    Mute,
    /// Loses a fifth of all packets in both directions.
    Lossy,
    /// Syncs fail.
    FailedDisk,
    /// The disk is full.
    FullDisk,
    /// The machine loses power, and with it all unsynced writes.
    PowerCut,
    /// Syncs do nothing and report success for a while. Then the machine loses power.
    LyingDisk,
}

/// An active fault.
pub(super) struct ActiveFault {
    harm: Harm,
    strace: Option<Child>,
}

impl Harm {
    pub(super) const OF_WIRES: [Self; 3] = [Self::Deaf, Self::Mute, Self::Lossy];
    /// Faults that every server with a disk must survive. [`Self::LyingDisk`] is for log units
    /// only: others of the chain hold what it forgets, but a layout server must not forget its
    /// vote.
    pub(super) const OF_DISKS: [Self; 3] = [Self::FailedDisk, Self::FullDisk, Self::PowerCut];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Deaf => "receives no packets",
            Self::Mute => "sends no packets",
            Self::Lossy => "loses a fifth of its packets",
            Self::FailedDisk => "disk fails",
            Self::FullDisk => "disk full",
            Self::PowerCut => "power cut",
            Self::LyingDisk => "disk lies, and power cut",
        }
    }

    pub(super) fn begin(
        self,
        cluster: &Cluster,
        disks: &Disks,
        server: &Server,
    ) -> Result<ActiveFault> {
        let port = server.port()?;
        let lose = |way: &str, which: &str| {
            let rule = format!("add rule inet histories lost udp {way} {port} {which} drop");
            run("nft", &[&rule])
        };
        let mut strace = None;
        match self {
            Self::Deaf => lose("dport", "")?,
            Self::Mute => lose("sport", "")?,
            Self::Lossy => {
                for way in ["dport", "sport"] {
                    lose(way, "numgen random mod 100 < 20")?;
                }
            }
            Self::FailedDisk => strace = Some(inject(server.pid, "error=EIO")?),
            Self::LyingDisk => strace = Some(inject(server.pid, "retval=0")?),
            Self::FullDisk => disks.fill(&server.name)?,
            Self::PowerCut => disks.cut_power(cluster, &server.name)?,
        }
        Ok(ActiveFault { harm: self, strace })
    }
}

/// Replaces or delays the result of every sync of a process.
pub(super) fn inject(pid: Option<u32>, result: &str) -> Result<Child> {
    const SYNCS: &str = "fdatasync,fsync";
    let pid = pid.context("it runs")?.to_string();
    let mut strace = Command::new("strace");
    let strace = strace
        .args(["-f", "-qq", "-o", "/dev/null", "-p", &pid])
        .args(["-e", &format!("trace={SYNCS}")])
        .args(["-e", &format!("inject={SYNCS}:{result}")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    Ok(strace.spawn()?)
}

impl ActiveFault {
    /// Ends the fault and restarts the server if necessary.
    pub(super) async fn end(self, cluster: &Cluster, disks: &Disks, server: &Server) -> Result<()> {
        run("nft", &["flush chain inet histories lost"])?;
        if self.harm == Harm::LyingDisk {
            disks.cut_power(cluster, &server.name)?;
        }
        if let Some(mut strace) = self.strace {
            // On SIGTERM, strace detaches from the server first. It may have ended already.
            let _ = signal_to(strace.id(), Signal::TERM);
            strace.wait().await?;
        }
        match self.harm {
            Harm::Deaf | Harm::Mute | Harm::Lossy => Ok(()),
            Harm::FullDisk => disks.empty(&server.name),
            // The server refuses writes until it restarts.
            Harm::FailedDisk | Harm::PowerCut | Harm::LyingDisk => {
                cluster.restart(&server.name).await
            }
        }
    }
}
