//! The file of this program, for the commands that start it again.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;

/// The path of this program at the first call, which `main` makes. Once a build or a package has
/// replaced the file, Linux reports a path that ends in ` (deleted)`, and that starts nothing.
pub(crate) fn own_program() -> io::Result<PathBuf> {
    static PATH: OnceLock<Option<PathBuf>> = OnceLock::new();
    let first = PATH.get_or_init(|| std::env::current_exe().ok());
    first.clone().map_or_else(std::env::current_exe, Ok)
}
