//! `milonga layout`, `sequencer` and `logunit`: run one server until a signal ends it.

use std::io::{self, Write};
use std::marker::PhantomData;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use milonga_host::{InlineJobs, SettingsReader};
use milonga_layout::LayoutSettings;
use milonga_logunit::UnitSettings;
use milonga_sequencer::SequencerSettings;
use sd_notify::NotifyState;
use serde::Serialize;

use crate::failure::{Failure, Outcome};
use crate::output::notice;
use crate::serve::settings::{CaretakerSettings, DirectorySetting, SharedSettings};
use crate::serve::{self, ServerRole, runtime, systemd};

/// Arguments of a server whose settings are `S`.
#[derive(Debug, Args)]
pub(super) struct ServerArguments<S: Args + Serialize> {
    /// Configuration file in TOML. Its keys are named like the flags below, which override them.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: GivenFlags<S>,
    /// Dies with the parent process, which has this id, so that a test leaves no server behind.
    #[arg(long, value_name = "PID", help_heading = "For tests")]
    parent: Option<u32>,
}

#[derive(Debug, Args, Serialize)]
#[command(after_help = "Example:
  milonga layout --config /etc/milonga/layout-1.toml
  milonga layout --name layout-1 --listen 10.0.0.1:7001 --dir /var/lib/milonga/layout-1 \\
      --layout 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001 --certs /etc/milonga/certs")]
pub(super) struct LayoutFlags {
    #[command(flatten)]
    #[serde(flatten)]
    shared: SharedSettings,
    #[command(flatten)]
    #[serde(flatten)]
    directory: DirectorySetting,
    #[command(flatten)]
    #[serde(flatten)]
    caretaker: CaretakerSettings,
    #[command(flatten)]
    #[serde(flatten)]
    service: LayoutSettings,
}

#[derive(Debug, Args, Serialize)]
#[command(after_help = "Example:
  milonga sequencer --config /etc/milonga/sequencer-1.toml")]
pub(super) struct SequencerFlags {
    #[command(flatten)]
    #[serde(flatten)]
    shared: SharedSettings,
    #[command(flatten)]
    #[serde(flatten)]
    service: SequencerSettings,
}

#[derive(Debug, Args, Serialize)]
#[command(after_help = "Example:
  milonga logunit --config /etc/milonga/unit-1.toml
  milonga logunit --config unit-1.toml --listen 10.0.0.1:7021 --admin 9721")]
pub(super) struct UnitFlags {
    #[command(flatten)]
    #[serde(flatten)]
    shared: SharedSettings,
    #[command(flatten)]
    #[serde(flatten)]
    directory: DirectorySetting,
    #[command(flatten)]
    #[serde(flatten)]
    service: UnitSettings,
}

impl<S: Args + Serialize> ServerArguments<S> {
    pub(super) fn run(self, role: ServerRole) -> Outcome {
        if let Some(parent) = self.parent {
            serve::end_with(parent)?;
        }
        let settings = serve::settings(self.config.as_deref(), self.flags.0)?;
        if !matches!(role, ServerRole::LogUnit) {
            return runtime()?.block_on(run_until_signal(role, settings, None));
        }

        let jobs = InlineJobs::new().map_err(Failure::failed)?;
        let serving = run_until_signal(role, settings, Some(jobs.clone()));
        runtime()?
            .block_on_with(&jobs, serving)
            .map_err(Failure::failed)?
    }
}

/// The flags of `S` that are on the command line, as keys. The default of an absent flag must not
/// override the file.
#[derive(Debug)]
struct GivenFlags<S>(toml::Table, PhantomData<S>);

impl<S: Args + Serialize> FromArgMatches for GivenFlags<S> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut keys = toml::Table::try_from(S::from_arg_matches(matches)?).map_err(|why| {
            clap::Error::raw(
                ErrorKind::InvalidValue,
                format!("a flag is invalid: {why}\n"),
            )
        })?;
        keys.retain(|key, _| {
            matches.value_source(&key.replace('-', "_")) == Some(ValueSource::CommandLine)
        });
        Ok(Self(keys, PhantomData))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl<S: Args + Serialize> Args for GivenFlags<S> {
    fn augment_args(command: Command) -> Command {
        S::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        S::augment_args_for_update(command)
    }
}

async fn run_until_signal(
    role: ServerRole,
    settings: SettingsReader,
    inline: Option<InlineJobs>,
) -> Outcome {
    let shutdown = serve::catch_signals()?;
    let running = serve::start(role, settings, inline).await?;
    let host = &running.endpoint.host;

    // Stdout may be closed.
    let _ = writeln!(
        io::stdout(),
        "{} listens at {}",
        running.name,
        running.address
    );
    systemd::report_started(host);

    // A task, so that it goes on while a disk blocks this thread.
    let stopped = tokio::spawn(async move {
        let tasks = &running.endpoint.host.tasks;
        let signal = running.run_until(shutdown.requested(tasks)).await?;

        systemd::notify(&[NotifyState::Stopping]);
        notice(format_args!("{}: {signal}, draining", running.name));
        running.drain().await;
        Ok(())
    });
    stopped.await.map_err(Failure::failed)?
}

#[cfg(test)]
mod tests {
    use milonga_sequencer::SequencerConfig;

    use super::*;

    /// A flag wins even if it repeats the default.
    #[test]
    fn a_flag_overrides_the_file_which_overrides_the_default() {
        let file = "confirm-ms = 7\nends-max = 8".to_owned();
        let matches = SequencerFlags::augment_args(Command::new("sequencer")).get_matches_from([
            "sequencer",
            "--confirm-ms",
            "1000",
        ]);
        let flags = GivenFlags::<SequencerFlags>::from_arg_matches(&matches).unwrap();

        let reader = SettingsReader::new("s.toml".as_ref(), file, flags.0).unwrap();
        let settings = reader.read(SettingsReader::section).unwrap();
        let config = SequencerConfig::new("s".parse().unwrap(), vec![], &settings);

        assert_eq!(config.confirm.as_millis(), 1000);
        assert_eq!(config.ends_max, 8);
        assert_eq!(config.streams_max, SequencerConfig::STREAMS_MAX);
    }
}
