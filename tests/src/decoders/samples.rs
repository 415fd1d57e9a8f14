//! Valid inputs for decoders, written by the real programs, most of them in a simulated run.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use milonga_certs::{ClusterMember, Validity, new_authority, new_leaf};
use milonga_client::{Options, Position, Span};
use milonga_host::BoxFuture;
use milonga_objects::{
    IdempotencyKey, ImageWriter, Lock, Map, Object, Objects, PlayError, Transaction,
};
use milonga_wire::{
    ClusterId, DecidedLayout, Frame, LayoutReply, Payload, Reply, ReplyHead, RequestHead, Role,
    decode_head,
};

use crate::scenarios::cluster::{Cluster, Shape, log};
use crate::sim::{Level, Profile, World, run};

/// Samples of a short run that uses every request once.
fn all() -> &'static BTreeMap<String, Vec<u8>> {
    static ALL: OnceLock<BTreeMap<String, Vec<u8>>> = OnceLock::new();
    ALL.get_or_init(|| {
        let outcome = run(1, "calm", Level::Calls, play, false).expect("there is such a profile");
        assert_eq!(outcome.violations, Vec::<String>::new());
        outcome.samples
    })
}

const RECORD: &str = "record ";
const IMAGE_OF_MAP: &str = "image of a map";
const IMAGE_OF_LOCK: &str = "image of a lock";

fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        world.keep_samples();
        if let Err(why) = work(&world, &profile).await {
            world.violation(why.to_string());
        }
    })
}

async fn work(world: &World, profile: &Profile) -> anyhow::Result<()> {
    let shape = Shape {
        layout_servers: 3,
        standbys: 1,
        chains: 2,
        replicas: 2,
        spares: 1,
        stripe_width: 4,
        parallel: false,
    };
    let cluster = Cluster::start(world, profile, &shape)
        .await
        .map_err(anyhow::Error::msg)?;
    let client = world.add_client("c-1", Role::Admin, 0);
    let options = Options::default();
    let log = log(world, client, Role::Admin, &cluster.layout, options);
    let objects = Objects::new(&log);
    let map = Map::open(&objects, "m").await?;
    let lease = map.grant(Duration::from_secs(60)).await?;
    map.put_leased("bound", "v", lease.id()).await?;
    map.keep_in_log(Some(100)).await?;
    map.put("long", vec![b'v'; 200]).await?;
    let lock = Lock::open(&objects, "l").await?;
    let held = lock.acquire("me", Duration::from_secs(60)).await?;
    let once = IdempotencyKey {
        key: Bytes::from("once"),
        lifetime: 100,
    };
    let body = |txn: &mut Transaction<'_>| {
        txn.fence(&lock, held.fence());
        let found = txn.get(&map, b"k")?;
        txn.put(&map, "k", found.unwrap_or_default());
        Ok::<_, PlayError>(())
    };
    let transaction = objects.transaction().once(once);
    transaction.run(body).await?;
    map.snapshot().await?;
    let end = log.end().await?.position;
    for entry in log.read_some(Span::new(Position::FIRST, end)).await? {
        if let Some(payload) = entry.payload() {
            world.sample(&format!("{RECORD}{}", entry.position), payload);
        }
    }
    world.sample(IMAGE_OF_MAP, &map.read(image).await?);
    world.sample(IMAGE_OF_LOCK, &lock.read(image).await?);
    // One change of term, with all its requests.
    world.crash(cluster.servers[1][0]);
    log.append("after").await?;
    Ok(())
}

fn image<O: Object>(object: &O) -> Vec<u8> {
    let mut image = ImageWriter::default();
    object.snapshot(&mut image);
    image.finish().0.concat()
}

fn of(is_wanted: impl Fn(&str, &[u8]) -> bool) -> Vec<Vec<u8>> {
    let wanted = all().iter().filter(|(kind, bytes)| is_wanted(kind, bytes));
    wanted.map(|(_, bytes)| bytes.clone()).collect()
}

pub(super) fn requests() -> Vec<Vec<u8>> {
    of(|kind, bytes| !kind.contains(':') && decode_head::<RequestHead>(bytes).is_ok())
}

pub(super) fn replies() -> Vec<Vec<u8>> {
    of(|kind, bytes| kind.contains(':') && decode_head::<ReplyHead>(bytes).is_ok())
}

pub(super) fn frames() -> Vec<Vec<u8>> {
    let frame = |head: &Vec<u8>| {
        let head: RequestHead = decode_head(head).ok()?;
        let frame = Frame::new(&head, Payload::from(b"payload".to_vec())).ok()?;
        let mut bytes = bytes::BytesMut::new();
        frame.encode_head(&mut bytes);
        bytes.extend_from_slice(b"payload");
        Some(bytes.to_vec())
    };
    requests().iter().filter_map(frame).collect()
}

/// The layout of the first term.
pub(super) fn decided() -> DecidedLayout {
    let replies = replies().into_iter();
    let mut decided = replies.filter_map(|head| match decode_head(&head) {
        Ok(ReplyHead {
            reply:
                Ok(Reply::Layout(
                    LayoutReply::Newest {
                        decided: Some(decided),
                        ..
                    }
                    | LayoutReply::At {
                        decided: Some(decided),
                    },
                )),
            ..
        }) if decided.layout.term.0 == 0 => Some(*decided),
        Ok(_) | Err(_) => None,
    });
    decided.next().expect("every client asks for it")
}

pub(super) fn layouts() -> Vec<Vec<u8>> {
    vec![postcard::to_vec(&decided()).expect("it is plain data")]
}

pub(super) fn records() -> Vec<Vec<u8>> {
    of(|kind, _| kind.starts_with(RECORD))
}

pub(super) fn map_snapshots() -> Vec<Vec<u8>> {
    of(|kind, _| kind == IMAGE_OF_MAP)
}

pub(super) fn lock_snapshots() -> Vec<Vec<u8>> {
    of(|kind, _| kind == IMAGE_OF_LOCK)
}

pub(super) fn certificates() -> Vec<Vec<u8>> {
    let valid = Validity {
        from_ms: 1_700_000_000_000,
        days: 10,
    };
    let authority = new_authority(ClusterId([1; 16]), valid).expect("ten days are allowed");
    let name = "u-1".parse().expect("a server name");
    let leaf = new_leaf(&authority, &ClusterMember::new(Role::LogUnit, name), valid)
        .expect("it is an authority");
    [authority, leaf]
        .map(|pair| pair.certificate.into_bytes())
        .to_vec()
}

pub(super) fn configurations() -> Vec<Vec<u8>> {
    let server = r#"
name = "server-1"
listen = "10.0.0.1:7011"
admin = "127.0.0.1:9711"
layout = ["10.0.0.1:7001", "host-2:7001"]
ca = "ca.pem"
cert = "server-1.pem"
key = "server-1.key"
"#;
    let unit = "dir = \"unit\"\nfile-bytes = 268435456\nscrub-every = 604800\n";
    let layout = "dir = \"layout\"\nprobe-timeout-ms = 400\n";
    let client = include_str!("../../../deploy/config/milonga.toml");
    let servers = ["streams-max = 1000\n", unit, layout].map(|own| format!("{server}{own}"));
    let texts = servers.into_iter().chain([client.to_owned()]);
    texts.map(String::into_bytes).collect()
}

pub(super) fn names() -> Vec<Vec<u8>> {
    let texts = [
        "host-1.example:7000",
        "[::1]:7000",
        "unit-1",
        "00112233445566778899aabbccddeeff",
        "control",
        "01010101010101010101010101010101-1-0",
        "01010101010101010101010101010101-1@0:9+1/7",
    ];
    texts.map(|text| text.as_bytes().to_vec()).to_vec()
}
