//! A machine with another history than its cluster (6.11): it moves the data of its servers away,
//! and comes back like one with a new disk.
//!
//! ```text
//! a caretaker marks the layout server ─▶ the program starts again ─▶ units move ─▶ layout/ moves
//! ```
//! A new program has nothing of that history in its memory. The mark moves last, so the next start
//! finishes a move that was interrupted.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use milonga_host::Disk;
use milonga_host::fs::FsDisk;
use milonga_layout::LayoutStore;
use milonga_wire::{Address, MachineServer};

use super::directory::MachineDirectory;
use crate::failure::{Failure, Outcome};
use crate::program::own_program;

/// The folder in the machine's directory. Each history has a numbered one in it.
const FOLDER: &str = "set-aside";

/// Replaces this process by a new start with the same arguments. For its clients that is a crash:
/// no request in progress is acknowledged any more. Returns only if it fails.
pub(super) fn start_again(directory: &Path) -> Failure {
    if !matches!(read_mark(directory), Ok(Some(_))) {
        return Failure::failed(
            "this machine has another history than its cluster, and its disk cannot record that; join it again with an empty directory",
        );
    }

    let why = match own_program() {
        Ok(program) => Command::new(program)
            .args(std::env::args_os().skip(1))
            .exec(),
        Err(why) => why,
    };
    Failure::failed(format!(
        "this machine has another history than its cluster, and cannot restart itself ({why}); start it again"
    ))
}

/// True if the directory at `path` keeps data of another history.
pub(super) fn exists_in(path: &Path) -> bool {
    std::fs::read_dir(path.join(FOLDER)).is_ok_and(|mut entries| entries.next().is_some())
}

/// Moves the directories of all servers away if the cluster has set them aside. None may run.
/// True if it has.
pub(super) fn move_if_marked(directory: &mut MachineDirectory) -> Outcome<bool> {
    let path = directory.path().to_owned();
    let Some(cluster) = read_mark(&path)? else {
        return Ok(false);
    };

    directory.update(|state| state.peers = cluster.iter().map(Address::without_path).collect())?;
    let units = directory.units()?.into_iter().map(MachineServer::Unit);
    let folder = path.join(FOLDER);
    move_servers(&path, &folder, units.chain([MachineServer::Layout]))
        .map_err(|why| Failure::file(&folder, why))?;

    tracing::error!(
        folder = %folder.display(),
        "this machine had another history than its cluster; its data is set aside, and it copies the cluster's"
    );
    Ok(true)
}

/// Moves the damaged directory of the layout server away, and returns the folder that has it now.
pub(super) fn move_damaged_layout(path: &Path) -> Outcome<PathBuf> {
    let folder = path.join("damaged");
    move_servers(path, &folder, [MachineServer::Layout].into_iter())
        .map_err(|why| Failure::file(&folder, why))?;
    Ok(folder)
}

/// The layout servers of the cluster that has set the machine at `path` aside, if one has.
fn read_mark(path: &Path) -> Outcome<Option<Vec<Address>>> {
    match FsDisk::existing(&path.join(MachineServer::Layout.to_string())) {
        Ok(disk) => Ok(LayoutStore::read_set_aside(&disk)?),
        Err(_) => Ok(None),
    }
}

fn move_servers(
    from: &Path,
    folder: &Path,
    servers: impl Iterator<Item = MachineServer>,
) -> io::Result<()> {
    let mut numbered = (1..=u32::MAX).map(|number| folder.join(number.to_string()));
    let unfinished = numbered.find(|it| !it.join(MachineServer::Layout.to_string()).exists());
    let to = unfinished.ok_or(io::ErrorKind::StorageFull)?;
    std::fs::create_dir_all(&to)?;

    for name in servers.map(|server| server.to_string()) {
        std::fs::rename(from.join(&name), to.join(&name))?;
        for changed in [&to, folder, from] {
            FsDisk::existing(changed)?.sync_names()?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rescue needs the layouts and all units of a history in one folder.
    #[test]
    fn an_interrupted_move_ends_in_its_own_folder_and_the_next_history_gets_another() {
        let machine = tempfile::tempdir().unwrap();
        let folder = machine.path().join(FOLDER);
        let create_and_move = |servers: &[MachineServer]| {
            for server in servers {
                std::fs::create_dir(machine.path().join(server.to_string())).unwrap();
            }
            move_servers(machine.path(), &folder, servers.iter().copied()).unwrap();
        };

        create_and_move(&[MachineServer::Unit(1)]);
        create_and_move(&[MachineServer::Unit(2), MachineServer::Layout]);
        create_and_move(&[MachineServer::Unit(1), MachineServer::Layout]);

        for moved in ["1/unit-1", "1/unit-2", "1/layout", "2/unit-1", "2/layout"] {
            assert!(folder.join(moved).exists(), "{moved}");
        }
    }
}
