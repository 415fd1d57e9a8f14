//! Server processes of a system. They end with this program.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::{Child, Command};

/// Timeout until a system is ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Servers of one system.
#[derive(Default)]
pub struct Servers {
    children: Vec<Child>,
}

impl Servers {
    /// Starts another server, with its output in `log`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&mut self, command: &mut Command, log: &Path) -> Result<()> {
        let said = fs::File::create(log)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(said.try_clone()?)
            .stderr(said)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("{command:?}"))?;
        self.children.push(child);
        Ok(())
    }

    /// CPU time of the servers and all their descendants.
    ///
    /// # Errors
    /// If `/proc` has an unexpected format.
    pub fn cpu(&self) -> Result<Duration> {
        let mut of: Vec<u32> = self.children.iter().filter_map(Child::id).collect();
        let mut ticks = 0;
        let mut all = vec![];
        for entry in fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
                continue;
            };
            let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else {
                continue; // It ended meanwhile.
            };
            let fields = stat
                .rsplit_once(") ")
                .context("a name ends with a bracket")?
                .1;
            let fields: Vec<&str> = fields.split(' ').collect();
            all.push((
                pid,
                fields[1].parse::<u32>()?,
                fields[11].parse::<u64>()? + fields[12].parse::<u64>()?,
            ));
        }
        let mut at = 0;
        while let Some(parent) = of.get(at).copied() {
            at += 1;
            for (pid, of_whom, used) in &all {
                if *pid == parent {
                    ticks += used;
                }
                if *of_whom == parent {
                    of.push(*pid);
                }
            }
        }
        // `/proc` counts in hundredths of a second.
        Ok(Duration::from_millis(ticks * 10))
    }
}

/// Returns a free port.
///
/// # Errors
/// If there is none.
pub fn port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

/// Retries until `attempt` succeeds.
///
/// # Errors
/// The last one, after the timeout.
pub async fn until_ready<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let until = std::time::Instant::now() + READY_WITHIN;
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) if std::time::Instant::now() > until => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Returns the reason why `program` cannot run, or `None` if it can.
pub async fn missing(program: &Path, argument: &str) -> Option<String> {
    match Command::new(program)
        .arg(argument)
        .stdin(Stdio::null())
        .output()
        .await
    {
        Ok(_) => None,
        Err(error) => Some(format!("`{}`: {error}", program.display())),
    }
}

/// Returns the first line that `program` prints about its version.
///
/// # Errors
/// If it cannot run, or prints nothing.
pub async fn version(program: &str, argument: &str) -> Result<String> {
    let said = Command::new(program).arg(argument).output().await?;
    let text = String::from_utf8_lossy(&said.stdout).into_owned();
    match text.lines().next() {
        Some(line) => Ok(line.to_owned()),
        None => bail!("`{program} {argument}` says nothing"),
    }
}
