#!/usr/bin/env bash
# If `checkpoint_active` of the write-ahead log okaywal is called when nothing has been written since the last checkpoint, as a timer does on an
# idle service, entries that are committed afterwards are not recovered. A file is named after its first entry, so the new file gets the name of
# the empty one that it replaces. The checkpoint then renames it to "-cp" while it is being written to, and recovery does not read such files.
# Every call returns `Ok`, also `shutdown`.
#
# Seen with okaywal 0.3.1, for: commit "a", one or two checkpoints, commit "b" and "c", shut down, recover:
#   checkpoints: 1, files: ["wal-1-cp", "wal-2"], after recovery: ["a", "b", "c"]
#   checkpoints: 2, files: ["wal-2-cp"], after recovery: ["a"]
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "idle-checkpoint"
version = "0.0.0"
edition = "2021"

[dependencies]
okaywal = "=0.3.1"
TOML
cat >src/main.rs <<'RUST'
use okaywal::{Entry, EntryId, LogManager, SegmentReader, WriteAheadLog};
use std::sync::{Arc, Mutex};
use std::{fs, io, thread, time::Duration};

/// Keeps every entry that it is handed, by a checkpoint or by recovery.
#[derive(Clone, Debug, Default)]
struct Store(Arc<Mutex<Vec<String>>>);

impl LogManager for Store {
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        let chunks = entry.read_all_chunks()?.unwrap_or_default();
        self.0.lock().unwrap().extend(chunks.iter().map(|chunk| String::from_utf8_lossy(chunk).into_owned()));
        Ok(())
    }

    fn checkpoint_to(&mut self, _: EntryId, entries: &mut SegmentReader, _: &WriteAheadLog) -> io::Result<()> {
        while let Some(mut entry) = entries.read_entry()? {
            self.recover(&mut entry)?;
        }
        Ok(())
    }
}

fn commit(log: &WriteAheadLog, text: &str) -> io::Result<EntryId> {
    let mut entry = log.begin_entry()?;
    entry.write_chunk(text.as_bytes())?;
    entry.commit()
}

fn main() -> io::Result<()> {
    for checkpoints in [1, 2] {
        let folder = format!("log-{checkpoints}");
        let store = Store::default();
        let log = WriteAheadLog::recover(&folder, store.clone())?;
        commit(&log, "a")?;
        for _ in 0..checkpoints {
            log.checkpoint_active()?;
            // Checkpoints are made by a thread in the background.
            thread::sleep(Duration::from_secs(2));
        }
        commit(&log, "b")?;
        commit(&log, "c")?;
        log.shutdown()?;
        let mut files = fs::read_dir(&folder)?.map(|file| Ok(file?.file_name())).collect::<io::Result<Vec<_>>>()?;
        files.sort();
        WriteAheadLog::recover(&folder, store.clone())?.shutdown()?;
        println!("checkpoints: {checkpoints}, files: {files:?}, after recovery: {:?}", store.0.lock().unwrap());
    }
    Ok(())
}
RUST
CARGO_TARGET_DIR=target cargo run --quiet --jobs 1 | tee seen
diff - seen <<'END' || { echo "this has changed" >&2; exit 1; }
checkpoints: 1, files: ["wal-1-cp", "wal-2"], after recovery: ["a", "b", "c"]
checkpoints: 2, files: ["wal-2-cp"], after recovery: ["a"]
END
