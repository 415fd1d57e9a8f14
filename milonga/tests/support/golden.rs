//! The files in `tests/golden`. Most end in many zeros, which are left out; the file `lengths` has
//! their names and their whole lengths.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden")
}

/// Copies the files below `from` into a new folder `golden`, without the zeros at their ends.
pub(crate) fn pack(from: &Path, golden: &Path) {
    std::fs::create_dir(golden).expect("the files of a release are never replaced");
    let mut lengths = String::new();
    for (path, bytes) in contents(from) {
        let Some(bytes) = bytes else { continue };
        let name = path.strip_prefix(from).unwrap();
        let end = bytes.iter().rposition(|it| *it != 0).map_or(0, |it| it + 1);
        let file = golden.join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, &bytes[..end]).unwrap();
        lengths += &format!("{} {}\n", name.display(), bytes.len());
    }
    std::fs::write(golden.join("lengths"), lengths).unwrap();
}

/// Copies the files under `tests/golden/NAME`, and appends the zeros that are omitted there.
pub(crate) fn unpack(golden: &Path, to: &Path) {
    let lengths = std::fs::read_to_string(golden.join("lengths")).unwrap();
    for (name, length) in lengths.lines().map(|line| line.split_once(' ').unwrap()) {
        let file = to.join(name);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::copy(golden.join(name), &file).unwrap();
        let file = std::fs::File::options().write(true).open(file).unwrap();
        file.set_len(length.parse().unwrap()).unwrap();
    }
}

/// Every folder below `dir`, and every file with its bytes.
pub(crate) fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), std::fs::read(path).ok());
    }
    found
}
