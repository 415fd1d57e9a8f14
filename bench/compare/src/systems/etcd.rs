//! Three etcd members, and the measured part of their gRPC interface, which Milonga's front end
//! has, too. All calls go to the leader.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::{self, StreamExt};
use http::uri::PathAndQuery;
use tokio::process::Command;
use tokio::sync::{OnceCell, mpsc, oneshot};
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::unary::UnaryConnection;
use super::{Operation, Running, System, key, milonga};
use crate::Arguments;
use crate::servers::{Servers, port, until_ready};

/// Watched prefixes, and watchers of each.
const PREFIXES: u64 = 10;
const WATCHERS: u32 = 100;

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Nothing {}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    range_end: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Event {
    #[prost(message, optional, tag = "2")]
    kv: Option<KeyValue>,
}

struct Etcd {
    connections: Vec<UnaryConnection>,
    /// For watches.
    leader: Channel,
    value: Bytes,
    /// Number of the next appended record, which gives it its own key.
    appended: std::sync::atomic::AtomicU64,
    watched: OnceCell<WatchedKeys>,
}

/// Watched keys that were put: how many watchers lack the event, and who waits for them.
type WatchedKeys = Arc<Mutex<HashMap<Bytes, (u32, oneshot::Sender<()>)>>>;

pub(super) async fn start(arguments: &Arguments, dir: &Path, value: Bytes) -> Result<Running> {
    let mut servers = Servers::default();
    let members = [(port()?, port()?), (port()?, port()?), (port()?, port()?)];
    let address = |port: u16| format!("127.0.0.1:{port}");
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let all: Vec<String> = members
        .iter()
        .enumerate()
        .map(|(n, (peer, _))| format!("m{n}={}", url(*peer)))
        .collect();
    for (number, (peer, client)) in members.iter().enumerate() {
        let mut command = Command::new("etcd");
        command
            .args([
                "--name",
                &format!("m{number}"),
                "--initial-cluster",
                &all.join(","),
            ])
            .args([
                "--listen-peer-urls",
                &url(*peer),
                "--initial-advertise-peer-urls",
                &url(*peer),
            ])
            .args([
                "--listen-client-urls",
                &url(*client),
                "--advertise-client-urls",
                &url(*client),
            ])
            .args([
                "--log-level",
                "error",
                "--quota-backend-bytes",
                "8589934592",
                "--data-dir",
            ])
            .arg(dir.join(number.to_string()));
        servers.start(&mut command, &dir.join(format!("{number}.log")))?;
    }
    let leader = until_ready(async || {
        for (_, client) in &members {
            let member = UnaryConnection::open(&address(*client)).await?;
            let status: Status = member
                .call("/etcdserverpb.Maintenance/Status", &Nothing {})
                .await?;
            if status.leader != 0
                && status
                    .header
                    .is_some_and(|header| header.member == status.leader)
            {
                return Ok(address(*client));
            }
        }
        anyhow::bail!("no leader yet")
    })
    .await?;
    let system = connect(&leader, arguments.connections, value).await?;
    Ok(Running { system, servers })
}

async fn connect(leader: &str, connections: usize, value: Bytes) -> Result<Arc<Etcd>> {
    let opened = (0..connections).map(|_| UnaryConnection::open(leader));
    Ok(Arc::new(Etcd {
        connections: try_join_all(opened).await?,
        leader: Channel::from_shared(format!("http://{leader}"))?
            .connect()
            .await?,
        value,
        appended: 0.into(),
        watched: OnceCell::new(),
    }))
}

/// Starts a Milonga cluster with a front end for the same client.
pub(super) async fn start_front_end(
    arguments: &Arguments,
    dir: &Path,
    value: Bytes,
) -> Result<Running> {
    let program = &arguments.milonga;
    let address = format!("127.0.0.1:{}", port()?);
    let servers = milonga::start_cluster(program, dir, &[], Some(("etcd", &address))).await?;
    let connections = arguments.connections;
    let system = until_ready(async || connect(&address, connections, value.clone()).await).await?;
    Ok(Running { system, servers })
}

impl Etcd {
    /// Opens all watchers, a hundred on each stream.
    async fn watch(&self) -> Result<WatchedKeys> {
        let waiting = WatchedKeys::default();
        let (created, mut all_created) = mpsc::unbounded_channel();
        for prefix in 0..PREFIXES {
            let mut grpc = Grpc::new(self.leader.clone());
            grpc.ready().await?;
            let create = WatchRequest {
                create: Some(WatchCreateRequest {
                    key: format!("watched-{prefix}-").into(),
                    // The character after `-`.
                    range_end: format!("watched-{prefix}.").into(),
                }),
            };
            let requests = stream::iter(vec![create; WATCHERS as usize]);
            let answer = grpc.streaming(
                tonic::Request::new(requests.chain(stream::pending())),
                PathAndQuery::from_static("/etcdserverpb.Watch/Watch"),
                ProstCodec::<WatchRequest, WatchResponse>::default(),
            );
            let mut responses = answer.await?.into_inner();
            let waiting = waiting.clone();
            let created = created.clone();
            tokio::spawn(async move {
                while let Ok(Some(response)) = responses.message().await {
                    if response.created {
                        let _ = created.send(());
                    }
                    let mut waiting = waiting.lock().expect("no other task panics");
                    for kv in response.events.into_iter().filter_map(|event| event.kv) {
                        let Some((left, _)) = waiting.get_mut(&kv.key) else {
                            continue;
                        };
                        *left -= 1;
                        if *left == 0
                            && let Some((_, done)) = waiting.remove(&kv.key)
                        {
                            let _ = done.send(());
                        }
                    }
                }
            });
        }
        for _ in 0..PREFIXES * u64::from(WATCHERS) {
            all_created
                .recv()
                .await
                .context("a watcher was not created")?;
        }
        Ok(waiting)
    }

    async fn put_watched(&self, connection: &UnaryConnection, number: u64) -> Result<()> {
        let waiting = self.watched.get_or_try_init(|| self.watch()).await?;
        let key = Bytes::from(format!("watched-{}-{number:08}", number % PREFIXES));
        let (done, all_done) = oneshot::channel();
        let waiter = (WATCHERS, done);
        waiting
            .lock()
            .expect("no other task panics")
            .insert(key.clone(), waiter);
        let value = self.value.clone();
        let put = PutRequest { key, value };
        let _: Nothing = connection.call("/etcdserverpb.KV/Put", &put).await?;
        Ok(all_done.await?)
    }
}

impl System for Etcd {
    fn offers(&self, operation: Operation) -> bool {
        operation != Operation::Scan
    }

    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let connection = &self.connections[number as usize % self.connections.len()];
            let key = match operation {
                Operation::Watch => {
                    self.put_watched(connection, number).await?;
                    return Ok(1);
                }
                Operation::Append => {
                    let own = self
                        .appended
                        .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    format!("log-{own:016}")
                }
                Operation::Put | Operation::Get | Operation::Scan => key(number),
            };
            if operation == Operation::Get {
                let range = RangeRequest { key: key.into() };
                let found: RangeResponse =
                    connection.call("/etcdserverpb.KV/Range", &range).await?;
                (found.count == 1)
                    .then_some(())
                    .context("a key that was put")?;
            } else {
                let put = PutRequest {
                    key: key.into(),
                    value: self.value.clone(),
                };
                let _: Nothing = connection.call("/etcdserverpb.KV/Put", &put).await?;
            }
            Ok(1)
        })
    }
}
