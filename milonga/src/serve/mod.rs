//! The process around a node (`milonga-node`): ports, files, threads, metrics and signals.
//!
//! `listening.rs` starts every node, on the disks and threads of `platform.rs`.

pub(crate) mod admin;
pub(crate) mod audit;
mod bounded;
pub(crate) mod cache;
mod client_audit;
pub(crate) mod client_thread;
pub(crate) mod endpoint;
pub(crate) mod front_ends;
pub(crate) mod limits;
pub(crate) mod listening;
pub(crate) mod local_path;
pub(crate) mod platform;
pub(crate) mod process;
pub(crate) mod schema_registry;
pub(crate) mod settings;
mod single;
pub(crate) mod size;
pub(crate) mod systemd;
pub(crate) mod threads;
pub(crate) mod time;
pub(crate) mod trust;

use std::path::Path;

use milonga_host::{Runtime, SettingsReader, Shutdown};
use rustix::process::{Signal, getppid, set_parent_process_death_signal};

pub(crate) use self::single::{ServerRole, start};
use crate::failure::{Failure, Outcome};

/// Reads the configuration file of a server, if it has one. Flags override it.
pub(crate) fn settings(file: Option<&Path>, flags: toml::Table) -> Outcome<SettingsReader> {
    let text =
        file.map(|file| milonga_host::fs::read_text(file).map_err(|why| Failure::file(file, why)));
    let path = file.unwrap_or(Path::new(""));
    let text = text.transpose()?;
    Ok(SettingsReader::new(path, text.unwrap_or_default(), flags)?)
}

/// Creates the runtime of a server or a command.
pub(crate) fn runtime() -> Outcome<Runtime> {
    runtime_with(1)
}

/// Creates the runtime of a front end.
pub(crate) fn runtime_with(threads: u8) -> Outcome<Runtime> {
    Runtime::with_threads(threads.into())
        .map_err(|why| Failure::failed(format!("cannot create the runtime: {why}")))
}

/// Catches the signals that ask this process to end.
pub(crate) fn catch_signals() -> Outcome<Shutdown> {
    Shutdown::listen().map_err(|why| Failure::failed(format!("signals cannot be caught: {why}")))
}

/// Lets the kernel kill this process when the parent thread ends. Fails if the parent has ended
/// already.
pub(crate) fn end_with(parent: u32) -> Outcome {
    signal_at_end_of(parent, Signal::KILL)
}

/// Like [`end_with`], with any signal.
pub(crate) fn signal_at_end_of(parent: u32, signal: Signal) -> Outcome {
    let failed = |why| Failure::failed(format!("the parent cannot be watched: {why}"));
    set_parent_process_death_signal(Some(signal)).map_err(failed)?;
    let now = getppid().map(|pid| pid.as_raw_nonzero().get().unsigned_abs());
    if now == Some(parent) {
        return Ok(());
    }
    Err(Failure::failed("the parent process has ended"))
}
