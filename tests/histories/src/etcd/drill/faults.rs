//! The faults of drills, and the cluster's expected reaction to each.

use std::fmt::Arguments;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use milonga_host::Clock;
use runner::{Disk, Machines, Network, Process, command_of};
use rustix::process::Signal;
use serde_json::Value;

use crate::cluster::signal_to;
use crate::etcd::Progress;
use crate::harm::inject;
use crate::sandbox::run;

/// A step that takes longer is taken for one that never ends.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_PAUSE: Duration = Duration::from_millis(250);
/// Changes that show that a machine serves. It is more than all clients have in flight.
const CHANGES: u64 = 15;
/// Crashes of a machine in a row.
const CRASHES: usize = 5;

/// A fault that etcd rides out.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(super) enum Drill {
    /// All machines are killed, and two start again.
    TwoReturn,
    /// The same, but one of the two had been down before.
    StaleReturns,
    /// Two of five machines are killed.
    TwoOfFive,
    /// Another program fills a disk.
    FullDisk,
    /// Each sync of one machine takes 100 ms longer.
    SlowDisk,
    /// One machine loses 30 % of the packets to and from the others.
    LostPackets,
    /// Two machines cannot reach each other.
    BrokenLink,
    /// All machines are killed, and start at new addresses.
    NewAddresses,
    /// Each file of a layout server has a flipped bit.
    DamagedLayout,
    /// A machine crashes several times in a row.
    Flapping,
}

/// Running machines, and their clients.
pub(super) struct DrillCluster<'a> {
    pub(super) machines: Machines,
    /// All machines. Faults hit the first ones, and the last gets the admin's commands.
    pub(super) order: Vec<usize>,
    /// The disk of the first, if it is to be filled.
    pub(super) disk: Option<Disk>,
    pub(super) progress: &'a Progress,
    pub(super) say: fn(Arguments<'_>),
}

impl DrillCluster<'_> {
    pub(super) async fn play(&mut self, drill: Drill) -> Result<()> {
        let all = self.order.clone();
        self.await_changes(&all).await?;

        let [first, second] = [0, 1].map(|index| Network::host(all[index]));
        match drill {
            Drill::TwoReturn => self.restart_only(&all[1..]).await?,
            Drill::StaleReturns => {
                self.kill_first(1).await?;
                self.restart_only(&[all[0], all[2]]).await?;
            }
            Drill::TwoOfFive => self.kill_first(2).await?,
            Drill::FullDisk => self.fill_disk().await?,
            Drill::SlowDisk => self.slow_down_disk().await?,
            Drill::LostPackets => {
                let rules = ["saddr", "daddr"]
                    .map(|way| format!("ip {way} {first} numgen random mod 100 < 30"));
                self.drop_packets(&rules, &all[..1]).await?;
            }
            Drill::BrokenLink => {
                let ends = format!("{{ {first}, {second} }}");
                self.drop_packets(&[format!("ip saddr {ends} ip daddr {ends}")], &all[..2])
                    .await?;
            }
            Drill::NewAddresses => {
                self.machines.processes().clear();
                self.machines.quic_port += 1;
                let peers: Vec<_> = all.iter().map(|it| self.machines.address(*it)).collect();
                self.start(&all, &["--peers", &peers.join(",")])?;
            }
            Drill::DamagedLayout => self.damage_layout_server()?,
            Drill::Flapping => {
                for _ in 0..CRASHES {
                    self.kill_first(1).await?;
                    self.start(&all, &[])?;
                    self.await_changes(&all).await?;
                }
            }
        }

        self.start(&all, &[])?;
        self.await_changes(&all).await?;
        self.await_health().await
    }

    /// Starts those of the machines that do not run.
    fn start(&mut self, numbers: &[usize], flags: &[&str]) -> Result<()> {
        for &number in numbers {
            if !self.machines.processes().contains_key(&number) {
                self.machines.launch(number, number, flags)?;
            }
        }
        Ok(())
    }

    async fn kill_first(&mut self, count: usize) -> Result<()> {
        let (victims, others) = self.order.split_at(count);
        self.machines
            .processes()
            .retain(|number, _| !victims.contains(number));
        self.await_changes(others).await
    }

    async fn restart_only(&mut self, numbers: &[usize]) -> Result<()> {
        self.machines.processes().clear();
        self.start(numbers, &[])?;
        self.await_changes(numbers).await
    }

    async fn fill_disk(&self) -> Result<()> {
        let disk = self.disk.as_ref().context("this drill has a disk")?;
        disk.fill()?;

        // A unit notices it only when it needs a new file.
        let record = "x".repeat(100_000);
        let append = async {
            loop {
                let _ = self.ask(&["log", "append", &record]).await;
            }
        };
        tokio::select! {
            biased;
            served = self.await_ejection(&self.order[..1]) => served?,
            () = append => {}
        }
        Ok(fs::remove_file(disk.filler())?)
    }

    async fn slow_down_disk(&mut self) -> Result<()> {
        let pid = self
            .machines
            .processes()
            .get(&self.order[0])
            .map(Process::pid);
        let mut strace = inject(pid, "delay_exit=100ms")?;

        self.await_ejection(&self.order[..1]).await?;

        signal_to(strace.id(), Signal::TERM)?;
        Ok(strace.wait().await.map(drop)?)
    }

    /// Drops the packets between machines that match `rules`, until one of `suspects` is left out.
    async fn drop_packets(&self, rules: &[String], suspects: &[usize]) -> Result<()> {
        run(
            "nft",
            &["add table drill; add chain drill lost { type filter hook forward priority 0; }"],
        )?;
        for rule in rules {
            run("nft", &[&format!("add rule drill lost {rule} drop")])?;
        }

        let served = self.await_ejection(suspects).await;
        served.and(run("nft", &["delete table drill"]))
    }

    fn damage_layout_server(&mut self) -> Result<()> {
        self.machines.processes().remove(&self.order[0]);

        for file in fs::read_dir(self.machines.dir(self.order[0]).join("layout"))? {
            let path = file?.path();
            let mut bytes = fs::read(&path)?;
            let middle = bytes.len() / 2;
            if let Some(byte) = bytes.get_mut(middle) {
                *byte ^= 1;
            }
            fs::write(path, bytes)?;
        }
        Ok(())
    }

    /// Waits until the status names one of `suspects` as ejected, and all others serve.
    async fn await_ejection(&self, suspects: &[usize]) -> Result<()> {
        let find = async || {
            let issues = self.issues().await?;
            let is_ejected = |number: &&usize| {
                let name = format!("node-{number}");
                issues
                    .iter()
                    .any(|it| it["code"] == "ejected" && it["subject"] == name)
            };
            suspects
                .iter()
                .find(is_ejected)
                .copied()
                .with_context(|| format!("{issues:?}"))
        };
        let ejected = self
            .retry(&format!("an ejection among {suspects:?}"), find)
            .await?;

        let mut others = self.order.clone();
        others.retain(|number| *number != ejected);
        self.await_changes(&others).await
    }

    async fn await_changes(&self, numbers: &[usize]) -> Result<()> {
        let count = |number: &usize| self.progress.changed_at(*number as u64 - 1);
        let before: Vec<u64> = numbers.iter().map(count).collect();

        let check = async || {
            for (number, before) in numbers.iter().zip(&before) {
                ensure!(count(number) >= before + CHANGES, "{number} does not serve");
            }
            Ok(())
        };
        self.retry(&format!("changes at {numbers:?}"), check).await
    }

    /// A late machine may have the only copy of an unfinished append, and keeps that aside.
    async fn await_health(&self) -> Result<()> {
        let check = async || {
            let issues = self.issues().await?;
            ensure!(
                issues.iter().all(|it| it["code"] == "set-aside"),
                "{issues:?}"
            );
            Ok(())
        };
        self.retry("health", check).await?;
        self.ask(&["cluster", "verify"]).await.map(drop)
    }

    /// Repeats `attempt` until it succeeds, and says how long that took.
    async fn retry<T>(&self, what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let clock = Clock::real();
        let began = clock.now();
        loop {
            let (result, time) = (attempt().await, clock.now().since(began));
            if result.is_ok() || time > STEP_TIMEOUT {
                (self.say)(format_args!("  waited {time:.1?} for {what}"));
                return result;
            }
            clock.sleep(POLL_PAUSE).await;
        }
    }

    async fn issues(&self) -> Result<Vec<Value>> {
        let status = self.ask(&["cluster", "status", "-o", "json"]).await?;
        let mut status: Value = serde_json::from_str(&status)?;
        Ok(serde_json::from_value(status["issues"].take())?)
    }

    /// Runs an admin's command while the clients go on.
    async fn ask(&self, words: &[&str]) -> Result<String> {
        let file = self
            .machines
            .dir(self.order[self.order.len() - 1])
            .join("milonga.toml");
        let mut command = command_of(&self.machines.program);
        command.arg("--cluster").arg(file).args(words);
        tokio::task::spawn_blocking(move || runner::output_of(&mut command)).await?
    }
}

impl Drop for DrillCluster<'_> {
    fn drop(&mut self) {
        if let Some(disk) = &self.disk {
            let _ = disk.unmount();
        }
    }
}
