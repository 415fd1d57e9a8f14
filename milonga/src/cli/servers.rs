//! `milonga layout`, `sequencer` and `logunit`: run one server until a signal ends it.

use std::io::{self, Write};
use std::path::PathBuf;

use milonga_host::SettingsReader;
use sd_notify::NotifyState;
use serde::Serialize;

use crate::failure::{Failure, Outcome};
use crate::local_path::local_path;
use crate::output::notice;
use crate::serve::{self, ServerRole, runtime};

/// Settings of every server.
#[derive(Debug, clap::Args, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SharedSettings {
    /// Configuration file. Each key is also a flag, which overrides it: see docs/configuration.md.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    config: Option<PathBuf>,
    /// Name of the server, as in its certificate.
    #[arg(long)]
    name: Option<String>,
    /// Listen address, `host:port`.
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// Address of `/metrics`, `/livez` and `/readyz`: `ip:port`, or a port on the loopback address.
    #[arg(long, value_name = "ADDR")]
    admin: Option<String>,
    /// Addresses of the layout servers, `host:port`, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "ADDRS")]
    layout: Option<Vec<String>>,
    /// Directory with `ca.pem`, `NAME.pem` and `NAME.key`, instead of `ca`, `cert` and `key`.
    #[arg(long, value_name = "DIR")]
    certs: Option<PathBuf>,
    /// Certificate authority of the cluster.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Certificate of the server.
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Key of the certificate.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Maximum connections per client name.
    #[arg(long, value_name = "N")]
    client_connections: Option<u64>,
    /// Audit log file: one JSON object per request that needs a control or admin certificate.
    #[arg(long, value_name = "FILE")]
    audit: Option<PathBuf>,
    /// Dies with the parent process, which has this id, so that a test leaves no server behind.
    #[arg(long, value_name = "PID", help_heading = "For tests")]
    #[serde(skip)]
    parent: Option<u32>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(after_help = "Example:
  milonga layout --config /etc/milonga/layout-1.toml
  milonga layout --name layout-1 --listen 10.0.0.1:7001 --dir /var/lib/milonga/layout-1 \\
      --layout 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001 --certs /etc/milonga/certs")]
#[serde(rename_all = "kebab-case")]
pub(super) struct LayoutArguments {
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) shared: SharedSettings,
    /// Data directory.
    #[arg(long, value_parser = local_path())]
    dir: Option<PathBuf>,
    /// Runs a caretaker beside the layout server, if it has a certificate.
    #[arg(long)]
    caretaker: Option<bool>,
    /// Certificate of the caretaker, with role control.
    #[arg(long, value_name = "FILE")]
    caretaker_cert: Option<PathBuf>,
    /// Key of the caretaker's certificate.
    #[arg(long, value_name = "FILE")]
    caretaker_key: Option<PathBuf>,
    /// Time that a removed log unit must answer before the caretaker takes it back, in
    /// milliseconds.
    #[arg(long, value_name = "MS")]
    return_after_ms: Option<u64>,
    /// Maximum client reports kept for the caretaker.
    #[arg(long, value_name = "N")]
    reports_max: Option<u64>,
    /// Timeout of a probe that confirms a failure, in milliseconds.
    #[arg(long, value_name = "MS")]
    probe_timeout_ms: Option<u64>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(after_help = "Example:
  milonga sequencer --config /etc/milonga/sequencer-1.toml")]
#[serde(rename_all = "kebab-case")]
pub(super) struct SequencerArguments {
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) shared: SharedSettings,
    /// Maximum streams in memory.
    #[arg(long, value_name = "N")]
    streams_max: Option<u64>,
    /// Timeout of a confirmation by the layout servers, in milliseconds.
    #[arg(long, value_name = "MS")]
    confirm_ms: Option<u64>,
    /// Maximum pending requests for the end of the log.
    #[arg(long, value_name = "N")]
    ends_max: Option<u64>,
    /// Lease of the log's end, in milliseconds: reads then skip the layout servers.
    #[arg(long, value_name = "MS")]
    end_lease_ms: Option<u64>,
    /// Maximum record bytes per second and client name.
    #[arg(long, value_name = "BYTES")]
    client_bytes_per_second: Option<u64>,
    /// Maximum streams per client name, until the sequencer restarts.
    #[arg(long, value_name = "N")]
    client_streams: Option<u32>,
}

#[derive(Debug, clap::Args, Serialize)]
#[command(after_help = "Example:
  milonga logunit --config /etc/milonga/unit-1.toml
  milonga logunit --config unit-1.toml --listen 10.0.0.1:7021 --admin 9721")]
#[serde(rename_all = "kebab-case")]
pub(super) struct LogunitArguments {
    #[command(flatten)]
    #[serde(flatten)]
    pub(super) shared: SharedSettings,
    /// Data directory.
    #[arg(long, value_parser = local_path())]
    dir: Option<PathBuf>,
    /// Maximum bytes of new records.
    #[arg(long, value_name = "BYTES")]
    entry_bytes_max: Option<u64>,
    /// Maximum bytes of requests that wait for a commit.
    #[arg(long, value_name = "BYTES")]
    queue_bytes_max: Option<u64>,
    /// Size of a data file in bytes.
    #[arg(long, value_name = "BYTES")]
    file_bytes: Option<u64>,
    /// Interval between two scrubs in seconds; 0 for none.
    #[arg(long, value_name = "SECONDS")]
    scrub_every: Option<u64>,
    /// Maximum bytes scrubbed per second; 0 for no scrubs.
    #[arg(long, value_name = "BYTES")]
    scrub_bytes_per_second: Option<u64>,
}

/// Runs a server with the given flags.
pub(super) fn run(role: ServerRole, shared: &SharedSettings, flags: &impl Serialize) -> Outcome {
    if let Some(parent) = shared.parent {
        serve::end_with(parent)?;
    }
    let flags = toml::Table::try_from(flags)
        .map_err(|why| Failure::usage(format!("a flag is invalid: {why}")))?;
    let settings = serve::settings(shared.config.as_deref(), flags)?;
    runtime()?.block_on(run_until_signal(role, settings))
}

/// Reports a state to systemd, if it started this process.
fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "systemd cannot be notified");
    }
}

async fn run_until_signal(role: ServerRole, settings: SettingsReader) -> Outcome {
    let shutdown = serve::catch_signals()?;
    let running = serve::start(role, settings).await?;
    let host = &running.node.host;
    // Stdout may be closed.
    let _ = writeln!(
        io::stdout(),
        "{} listens at {}",
        running.name,
        running.address
    );
    notify_systemd(&[NotifyState::Ready]);
    if let Some(within) = sd_notify::watchdog_enabled() {
        let clock = host.clock.clone();
        host.tasks.spawn(async move {
            loop {
                clock.sleep(within / 3).await;
                notify_systemd(&[NotifyState::Watchdog]);
            }
        });
    }
    let signal = shutdown.requested(&host.tasks).await;
    notify_systemd(&[NotifyState::Stopping]);
    notice(format_args!("{}: {signal}, draining", running.name));
    running.drain().await;
    Ok(())
}
