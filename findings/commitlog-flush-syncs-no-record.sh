#!/usr/bin/env bash
# `flush` of the Rust crate commitlog ("forces a flush of the log") asks the kernel to write no record to the disk. For the segment it calls
# `File::flush`, which does nothing. It does wait for the index, but only for its full pages, one for each 512 records. So it looks as if it
# synced now and then, yet all that it makes durable are the positions of records that may not be on the disk.
#
# Seen with commitlog 0.2.0 under strace, for appends that are each followed by `flush`:
#   100 records: fsync, fdatasync or the like: 0, files opened for synchronous writes: 0, msync of the index: 0
#   1100 records: fsync, fdatasync or the like: 0, files opened for synchronous writes: 0, msync of the index: 2
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download strace=6.1-0.1 libunwind8=1.6.2-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "append"
version = "0.0.0"
edition = "2021"

[dependencies]
commitlog = "=0.2.0"
TOML
cat >src/main.rs <<'RUST'
use commitlog::{CommitLog, LogOptions};

fn main() {
    let count: u32 = std::env::args().nth(1).unwrap().parse().unwrap();
    let mut log = CommitLog::new(LogOptions::new(format!("log-{count}"))).unwrap();
    for _ in 0..count {
        log.append_msg("record").unwrap();
        log.flush().unwrap();
    }
}
RUST
cargo build --quiet --target-dir target

count() { grep --count --extended-regexp "$1" calls || true; }
seen=
for records in 100 1100; do
    LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/strace --follow-forks --output calls target/debug/append $records
    [ "$(count ' write\(.*record')" = $records ]
    syncs=$(count ' (fsync|fdatasync|sync|syncfs|sync_file_range)\(')
    opens=$(count 'O_D?SYNC')
    pages=$(count ' msync\(')
    echo "$records records: fsync, fdatasync or the like: $syncs, files opened for synchronous writes: $opens, msync of the index: $pages"
    seen+="$syncs $opens $pages;"
done
[ "$seen" = "0 0 0;0 0 2;" ] || { echo "this has changed" >&2; exit 1; }
