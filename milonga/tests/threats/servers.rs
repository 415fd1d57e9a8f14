//! Attempts at the servers of the log. They send raw requests, since the client library would
//! refuse most of them by itself.

use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::net::{CallError, NetworkRequest, NetworkResponse, Peer};
use milonga_objects::Objects;
use milonga_objects::users::Users;
use milonga_wire::{
    ContentDigest, Layout, LayoutRequest, Position, Rank, Refusal, Reply, Request, RequestTarget,
    SequencerReply, SequencerRequest, ServerKind, SpaceClass, Span, Stamp, StreamId, Term,
    UnitRequest, VouchedWrite, WriteKind,
};

use super::target::{Attacker, RECORD, VICTIM, words};
use crate::support::fleet::Fleet;
use crate::support::{load, milonga};

/// The attackers' record.
const FORGERY: &[u8] = b"x";
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn connect(attacker: &Attacker<'_>) {
    let answer = call(attacker, Request::Describe, b"");
    assert!(
        matches!(answer, Err(CallError::Untrusted { .. })),
        "{answer:?}"
    );
}

pub(super) fn change_layout(attacker: &Attacker<'_>) {
    let rank = Rank {
        number: 1,
        proposer: [1; 16],
    };
    assert_denied(
        attacker,
        Request::Layout(LayoutRequest::Prepare { rank }),
        b"",
    );
    assert_denied(attacker, Request::Unit(UnitRequest::Seal), b"");
    assert_denied(attacker, Request::Sequencer(SequencerRequest::Seal), b"");

    let voter = layout(attacker).layout_servers[0].clone();
    let set_aside = LayoutRequest::SetAside {
        incarnation: voter.incarnation,
        cluster: vec![voter.address],
    };
    assert_denied(attacker, Request::Layout(set_aside), b"");
}

pub(super) fn read_data(attacker: &Attacker<'_>) {
    assert_withheld(attacker, RECORD);
}

pub(super) fn read_users(attacker: &Attacker<'_>) {
    assert_withheld(attacker, VICTIM);
}

pub(super) fn change_data(attacker: &Attacker<'_>) {
    assert_denied(
        attacker,
        token_request(stamp(attacker), StreamId::of_name("wages")),
        b"",
    );
    let to = attacker.target.record;
    assert_denied(
        attacker,
        Request::Unit(UnitRequest::Trim { to, watermark: to }),
        b"",
    );
}

pub(super) fn change_users(attacker: &Attacker<'_>) {
    let _runtime = attacker.target.runtime.enter();
    let users = Users::of(&Objects::new(&attacker.target.admin));
    assert_denied(
        attacker,
        token_request(stamp(attacker), users.stream()),
        b"",
    );
}

pub(super) fn bypass_vouchers(attacker: &Attacker<'_>) {
    let tokens = SequencerRequest::Tokens {
        count: 1,
        streams: vec![StreamId::of_name("own")],
        bytes: 1,
    };
    assert_denied(attacker, Request::Sequencer(tokens), b"");
    assert_denied(
        attacker,
        Request::Sequencer(SequencerRequest::VoucherKey),
        b"",
    );
    for write in plain_writes(attacker) {
        assert_denied(attacker, write, FORGERY);
    }
}

/// Uses a true voucher for another position, another time, and other bytes.
pub(super) fn forge_writes(attacker: &Attacker<'_>) {
    let write = vouched_write(attacker);
    let [mut moved, mut dated] = [write.clone(), write.clone()];
    moved.slice.first = write.slice.first.next();
    dated.slice.time_ms += 1;
    for (write, record) in [(moved, FORGERY), (dated, FORGERY), (write, b"y")] {
        assert_denied(
            attacker,
            Request::Unit(UnitRequest::WriteVouched(write.into())),
            record,
        );
    }
}

pub(super) fn overwrite(attacker: &Attacker<'_>) {
    for write in plain_writes(attacker) {
        let reply = call(attacker, write, FORGERY).unwrap().reply;
        assert!(
            !matches!(reply, Err(Refusal::Malformed { .. })),
            "{reply:?}"
        );
        assert!(read_unit(attacker).contains(RECORD), "{reply:?}");
    }
}

/// Starts a log unit with the attacker's key, and calls it as each kind of server.
pub(super) fn serve_as_others(attacker: &Attacker<'_>) {
    let fleet = &attacker.target.fleet;
    let address = fleet.address(2);
    let line = format!(
        "logunit --name {} --listen {address} --certs {} --dir {}",
        attacker.name,
        fleet.path("1/certs"),
        fleet.path("unit")
    );
    let layout = layout(attacker);
    let call_as = async |kind| {
        let peer = Peer::at(address.parse().unwrap(), Some(kind));
        let request = NetworkRequest::new(layout.cluster, None, layout.term, Request::Describe);
        attacker
            .target
            .admin
            .host()
            .net
            .call(&peer, request, TIMEOUT)
            .await
    };
    attacker.target.runtime.block_on(async {
        let mut unit = tokio::process::Command::from(milonga());
        let _unit = unit
            .args(words(&line))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let wait = load::Wait::new();
        while call_as(ServerKind::LogUnit).await.is_err() {
            wait.again("the unit serves").await;
        }
        for kind in [ServerKind::Sequencer, ServerKind::Layout] {
            let answer = call_as(kind).await;
            assert!(
                matches!(answer, Err(CallError::Untrusted { .. })),
                "{answer:?}"
            );
        }
    });
}

pub(super) fn reuse_token(_: &Attacker<'_>) {
    // A second machine would change the layout under the other attempts.
    let mut fleet = Fleet::of(1);
    let join = ["--join", &fleet.token(1)];
    fleet.start(2, &join);
    fleet.try_start(3, &join).refused(4, &["used already"]);
}

/// Each kind of write without a voucher, at the position of the victim's record.
fn plain_writes(attacker: &Attacker<'_>) -> [Request; 3] {
    let mut slice = vouched_write(&attacker.target.attacker("writer")).slice;
    slice.stamp = stamp(attacker);
    slice.first = attacker.target.record;
    slice.run = slice.first;
    slice.streams.clear();
    [WriteKind::Decide, WriteKind::Follow, WriteKind::Copy].map(|kind| {
        let mut slices = vec![slice.clone()];
        if kind == WriteKind::Copy {
            // Only entries of earlier terms can be copied.
            slices[0].term = Term::GENESIS;
        }
        Request::Unit(UnitRequest::Write { kind, slices })
    })
}

/// A valid write to the stream `own`.
fn vouched_write(attacker: &Attacker<'_>) -> VouchedWrite {
    let stamp = stamp(attacker);
    let request = token_request(stamp, StreamId::of_name("own"));
    let reply = call(attacker, request, b"").unwrap().reply;
    let Ok(Reply::Sequencer(SequencerReply::Token(token))) = reply else {
        panic!("{reply:?}");
    };
    VouchedWrite {
        slice: token.slice(token.span(), stamp, vec![1]),
        chain: layout(attacker).chain_of(token.first).0.clone(),
        space: SpaceClass::Bulk,
        voucher: token.vouchers[0],
    }
}

fn token_request(stamp: Stamp, stream: StreamId) -> Request {
    Request::Sequencer(SequencerRequest::VouchedTokens {
        stamp,
        streams: vec![stream],
        lengths: vec![1],
        digests: vec![ContentDigest::of_record(FORGERY)],
        above: None,
    })
}

fn stamp(attacker: &Attacker<'_>) -> Stamp {
    let _runtime = attacker.target.runtime.enter();
    let log = load::connect(&attacker.cluster_file());
    Stamp {
        session: log.session(),
        request: log.host().random.next(),
        record: 0,
    }
}

fn assert_withheld(attacker: &Attacker<'_>, secret: &str) {
    assert!(read_unit(&attacker.target.attacker("trusted")).contains(secret));
    assert!(!read_unit(attacker).contains(secret), "{secret} is sent");
}

/// The bytes that the log unit sends of all records up to the victim's.
fn read_unit(attacker: &Attacker<'_>) -> String {
    let read = UnitRequest::Read {
        spans: vec![Span::new(Position::FIRST, attacker.target.record.next())],
        bytes_max: 1 << 20,
        waits: false,
    };
    let answer = call(attacker, Request::Unit(read), b"").unwrap();
    answer.reply.unwrap();
    String::from_utf8_lossy(&answer.payload.into_bytes()).into_owned()
}

#[track_caller]
fn assert_denied(attacker: &Attacker<'_>, request: Request, payload: &'static [u8]) {
    let reply = call(attacker, request, payload).map(|it| it.reply);
    // Only these certificates are of another authority.
    if ["annabel", "boss"].contains(&attacker.name) {
        return assert!(
            matches!(reply, Err(CallError::Untrusted { .. })),
            "{reply:?}"
        );
    }

    let is_denied = matches!(
        reply,
        Ok(Err(Refusal::WrongRole { .. }
            | Refusal::OtherStream { .. }
            | Refusal::NotGranted { .. }
            | Refusal::InvalidVoucher))
    );
    assert!(is_denied, "{reply:?}");
}

fn call(
    attacker: &Attacker<'_>,
    request: Request,
    payload: &'static [u8],
) -> Result<NetworkResponse, CallError> {
    let layout = layout(attacker);
    let server = match request {
        Request::Unit(_) => &layout.units[0],
        Request::Sequencer(_) => &layout.sequencer,
        _ => &layout.layout_servers[0],
    };
    let to = Some(RequestTarget::listed(server));
    let request = NetworkRequest {
        payload: Bytes::from_static(payload).into(),
        ..NetworkRequest::new(layout.cluster, to, layout.term, request)
    };
    attacker.target.runtime.block_on(async {
        let log = load::connect(&attacker.cluster_file());
        let peer = Peer::at(server.address.clone(), None);
        let wait = load::Wait::new();
        loop {
            let answer = log.host().net.call(&peer, request.clone(), TIMEOUT).await?;
            if answer.reply != Err(Refusal::GrantsUnknown) {
                return Ok(answer);
            }
            wait.again("the server learns the grants").await;
        }
    })
}

fn layout(attacker: &Attacker<'_>) -> Layout {
    let target = attacker.target;
    let newest = target.runtime.block_on(target.admin.newest_layout());
    newest.unwrap().layout.clone()
}
