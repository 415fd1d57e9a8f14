#!/usr/bin/env bash
# Flow control does not slow down a sender of small messages to a server of h2, the Rust crate under hyper and tonic: the server ends the whole
# connection, with all other calls on it, long before the window is full. Each unread DATA frame is charged what it lacks of 256 bytes, against
# a budget of half the connection's window, and the sender is not told of that budget. So a reader that falls behind by a few thousand short
# messages is enough. The calls report a broken pipe; only the connection's own result has the reason. The same bytes in larger frames pass.
# `data_frame_budget` of the builder raises the limit.
#
# Seen with h2 0.4.21 (client and server), for windows of 1 MiB and a server that begins to read when all has been sent:
#   2000 messages of 20 bytes: 40000 bytes read, other call answered
#   3000 messages of 20 bytes: stream closed because of a broken pipe, GOAWAY ENHANCE_YOUR_CALM (too_many_data_frames), other call failed
#   200 messages of 300 bytes: 60000 bytes read, other call answered
#   3000 messages of 20 bytes, budget of 16 MiB: 60000 bytes read, other call answered
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "small-messages"
version = "0.1.0"
edition = "2021"
[dependencies]
bytes = "=1.12.2"
h2 = "=0.4.21"
http = "=1.5.0"
tokio = { version = "=1.54.1", features = ["io-util", "rt"] }
[profile.dev]
debug = false
END
cat >src/main.rs <<'END'
use bytes::Bytes;
use http::{Request, Response};

async fn serve(io: tokio::io::DuplexStream, budget: Option<usize>) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.initial_window_size(1 << 20).initial_connection_window_size(1 << 20);
    if let Some(budget) = budget {
        builder.data_frame_budget(budget);
    }
    let mut connection = builder.handshake::<_, Bytes>(io).await?;
    let mut calls = vec![];
    while let Some(call) = connection.accept().await {
        calls.push(call?);
        // The third call says that all has been sent.
        if calls.len() == 3 {
            for (request, mut respond) in calls.drain(..) {
                tokio::spawn(async move {
                    let (mut body, mut read) = (request.into_body(), 0);
                    while let Some(Ok(data)) = body.data().await {
                        read += data.len();
                    }
                    let _ = respond.send_response(Response::builder().header("read", read).body(()).unwrap(), true);
                });
            }
        }
    }
    Ok(())
}

async fn run(count: usize, size: usize, budget: Option<usize>) -> String {
    let (near, far) = tokio::io::duplex(1 << 20);
    tokio::spawn(serve(far, budget));
    let (mut client, mut connection) = h2::client::handshake(near).await.unwrap();
    let mut ping = connection.ping_pong().unwrap();
    let connection = tokio::spawn(connection);
    let request = || Request::post("http://localhost/").body(()).unwrap();
    let (other, _) = client.send_request(request(), true).unwrap();
    let mut client = client.ready().await.unwrap();
    let (answer, mut stream) = client.send_request(request(), false).unwrap();
    stream.reserve_capacity(count * size);
    std::future::poll_fn(|context| stream.poll_capacity(context)).await;
    assert_eq!(stream.capacity(), count * size, "flow control allows all of it");
    for number in 1..=count {
        stream.send_data(Bytes::from(vec![b'x'; size]), number == count).unwrap();
    }
    // A ping may overtake the messages, but a second one follows them.
    let _ = ping.ping(h2::Ping::opaque()).await;
    let _ = ping.ping(h2::Ping::opaque()).await;
    let _last = client.send_request(request(), true);
    let result = match answer.await {
        Ok(response) => format!("{} bytes read", response.headers()["read"].to_str().unwrap()),
        Err(error) => {
            let end = connection.await.unwrap().unwrap_err();
            assert!(end.is_go_away() && end.is_remote() && end.to_string().contains("too_many_data_frames"), "{end:?}");
            format!("{error}, GOAWAY {:?} (too_many_data_frames)", end.reason().unwrap())
        }
    };
    format!("{result}, other call {}", if other.await.is_ok() { "answered" } else { "failed" })
}

fn main() {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        for (count, size) in [(2000, 20), (3000, 20), (200, 300)] {
            println!("{count} messages of {size} bytes: {}", run(count, size, None).await);
        }
        println!("3000 messages of 20 bytes, budget of 16 MiB: {}", run(3000, 20, Some(16 << 20)).await);
    });
}
END
seen=$(CARGO_TARGET_DIR=$folder/target cargo run --quiet)
echo "$seen"
[ "$seen" = "2000 messages of 20 bytes: 40000 bytes read, other call answered
3000 messages of 20 bytes: stream closed because of a broken pipe, GOAWAY ENHANCE_YOUR_CALM (too_many_data_frames), other call failed
200 messages of 300 bytes: 60000 bytes read, other call answered
3000 messages of 20 bytes, budget of 16 MiB: 60000 bytes read, other call answered" ] || { echo "this has changed" >&2; exit 1; }
