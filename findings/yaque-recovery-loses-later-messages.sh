#!/usr/bin/env bash
# `recover_with_loss` of the disk queue yaque is documented to give up the oldest segment of a queue. If that is the only one, as in any small
# queue, messages that are sent after the recovery are lost too. The receiver is set to the next segment, but the sender finds no file and begins
# again at segment 0, which nobody reads any more. No call reports an error. It does not happen if the receiver is opened first, since that
# creates its segment; `channel` opens the sender first.
#
# Seen with yaque 0.6.6, for: send "old", close, `recover_with_loss`, open, send "new", receive:
#   receiver opened first: received ["new"], segments ["1.q"]
#   opened with channel: received [], segments ["0.q", "1.q"]
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "later-messages"
version = "0.0.0"
edition = "2021"

[dependencies]
yaque = "=0.6.6"
TOML
cat >src/main.rs <<'RUST'
use std::{fs, io};
use yaque::{recovery, Receiver, Sender, TryRecvError};

fn run(label: &str, open: fn(&str) -> io::Result<(Sender, Receiver)>) -> io::Result<Vec<String>> {
    let (mut sender, receiver) = yaque::channel(label)?;
    assert!(sender.try_send("old").is_ok());
    drop((sender, receiver));
    recovery::recover_with_loss(label)?;

    let (mut sender, mut receiver) = open(label)?;
    assert!(sender.try_send("new").is_ok());
    let mut received = Vec::new();
    loop {
        match receiver.try_recv() {
            Ok(message) => received.push(String::from_utf8(message.try_into_inner()?).unwrap()),
            Err(TryRecvError::QueueEmpty) => break,
            Err(TryRecvError::Io(error)) => return Err(error),
        }
    }
    let names = fs::read_dir(label)?.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut segments: Vec<_> = names.filter(|name| name.ends_with(".q")).collect();
    segments.sort();
    println!("{label}: received {received:?}, segments {segments:?}");
    Ok(received)
}

fn main() -> io::Result<()> {
    let receiver_first = run("receiver opened first", |path| {
        let receiver = Receiver::open(path)?;
        Ok((Sender::open(path)?, receiver))
    })?;
    let channel = run("opened with channel", |path| yaque::channel(path))?;
    assert!(receiver_first == ["new"] && channel.is_empty(), "this has changed");
    Ok(())
}
RUST
cargo run --quiet --target-dir target
