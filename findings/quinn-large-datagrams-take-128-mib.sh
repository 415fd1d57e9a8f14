#!/usr/bin/env bash
# A quinn endpoint that accepts the largest datagrams allocates 128 MiB before it has any connection. It has 32 receive buffers, each for 64
# datagrams of the largest accepted size, although Linux joins no more than 64 KiB in one read. The buffers are allocated as zeros, so they look
# free at first: fresh pages of the system take no memory. But an allocator that reuses pages must clear them. So with mimalloc a process grows
# when it replaces an endpoint, for example to reconnect, although the first one cost nothing.
#
# Seen with quinn 0.11.12, quinn-udp 0.5.16 and mimalloc 0.1.52 on Linux 6.18 (amd64), for resident memory:
#   datagrams of 1472 bytes: first endpoint below 16 MiB, its replacement below 16 MiB
#   datagrams of 65527 bytes: first endpoint below 16 MiB, its replacement above 120 MiB
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir src

cat >Cargo.toml <<'TOML'
[package]
name = "endpoints"
version = "0.0.0"
edition = "2024"

[dependencies]
mimalloc = { version = "=0.1.52", features = ["no_thp"] }
libmimalloc-sys = "=0.1.49"
quinn = { version = "=0.11.12", default-features = false, features = ["runtime-tokio", "ring"] }
quinn-udp = "=0.5.16"
tokio = { version = "1", features = ["rt"] }
TOML

cat >src/main.rs <<'RUST'
use std::sync::Arc;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Opens an endpoint, and closes it. Returns the resident memory while it was open.
fn measure(datagram_bytes: u16) -> &'static str {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _inside = runtime.enter();
    let mut config = quinn::EndpointConfig::default();
    config.max_udp_payload_size(datagram_bytes).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let _endpoint = quinn::Endpoint::new(config, None, socket, Arc::new(quinn::TokioRuntime)).unwrap();

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon")).unwrap();
    match line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10 {
        ..16 => "below 16 MiB",
        121.. => "above 120 MiB",
        _ => "in between",
    }
}

fn main() {
    let bytes = std::env::args().nth(1).unwrap().parse().unwrap();
    println!("datagrams of {bytes} bytes: first endpoint {}, its replacement {}", measure(bytes), measure(bytes));
}
RUST

cargo build --quiet --target-dir target
for bytes in 1472 65527; do target/debug/endpoints "$bytes"; done | tee seen
diff - seen <<'SEEN'
datagrams of 1472 bytes: first endpoint below 16 MiB, its replacement below 16 MiB
datagrams of 65527 bytes: first endpoint below 16 MiB, its replacement above 120 MiB
SEEN
