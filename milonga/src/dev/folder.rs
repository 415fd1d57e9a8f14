//! The folder of a dev cluster: names of its files, and atomic writes.

use std::path::{Path, PathBuf};

use crate::failure::{Failure, Outcome};

pub(crate) const CLUSTER_FILE: &str = "milonga.toml";

pub(super) fn plan_file(dir: &Path) -> PathBuf {
    dir.join("dev.json")
}

pub(super) fn processes_file(dir: &Path) -> PathBuf {
    dir.join("processes.json")
}

pub(super) fn config_file(dir: &Path, server: &str) -> PathBuf {
    dir.join("config").join(format!("{server}.toml"))
}

pub(super) fn log_file(dir: &Path, server: &str) -> PathBuf {
    dir.join("logs").join(format!("{server}.log"))
}

/// The last line of a log: the reason why a process ended.
pub(super) fn last_line(log: &Path) -> String {
    let text = milonga_host::fs::read_regular(log).unwrap_or_default();
    let last = text.lines().next_back().unwrap_or("no output");
    last.strip_prefix("error: ").unwrap_or(last).to_owned()
}

/// The socket that `milonga dev` listens on.
pub(super) fn socket_file(dir: &Path) -> PathBuf {
    dir.join("dev.sock")
}

/// Writes a file under a second name and renames it: readers never see half of it.
pub(super) fn write_file(path: &Path, text: &str) -> Outcome {
    // A full disk must not keep the cluster from starting.
    if milonga_host::fs::read_regular(path).is_ok_and(|before| before == text) {
        return Ok(());
    }
    let partial = path.with_extension("new");
    std::fs::write(&partial, text)
        .and_then(|()| std::fs::rename(&partial, path))
        .map_err(|why| Failure::file(path, why))
}
