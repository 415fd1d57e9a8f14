//! Configuration of a layout server.

use std::time::Duration;

use clap::Parser;
use milonga_host::InRange;
use milonga_host::clock::millis;
use milonga_wire::ServerName;
use serde::{Deserialize, Serialize};

/// Settings of a layout server. Each field is both a flag and a key of its file.
#[derive(Clone, Debug, Parser, Serialize, Deserialize)]
#[command(next_help_heading = "Limits and timeouts")]
#[serde(default, rename_all = "kebab-case")]
pub struct LayoutSettings {
    /// Most reports of clients, about failed servers and holes, that may wait for the caretaker.
    #[arg(long, value_name = "N", default_value_t = InRange(LayoutConfig::REPORTS_MAX as u64))]
    reports_max: InRange<1>,
    /// Milliseconds in which a suspected server must answer a probe, or it counts as failed.
    #[arg(long, value_name = "MS", default_value_t = InRange(millis(LayoutConfig::PROBE_TIMEOUT)))]
    probe_timeout_ms: InRange<1, 60_000>,
}

impl Default for LayoutSettings {
    /// The defaults of the flags.
    fn default() -> Self {
        Self::parse_from(["milonga"])
    }
}

/// Configuration of [`crate::LayoutService::start`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LayoutConfig {
    /// Server name.
    pub name: ServerName,
    /// Client reports kept for the caretaker.
    pub reports_max: usize,
    /// Time for a suspect to answer a probe.
    pub probe_timeout: Duration,
}

impl LayoutConfig {
    /// Default of `reports-max`.
    pub const REPORTS_MAX: usize = 1_024;
    /// Default of `probe-timeout-ms`.
    pub const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

    /// Configures the layout server `name`.
    pub fn new(name: ServerName, settings: &LayoutSettings) -> Self {
        Self {
            name,
            reports_max: settings.reports_max.0 as usize,
            probe_timeout: Duration::from_millis(settings.probe_timeout_ms.0),
        }
    }
}
