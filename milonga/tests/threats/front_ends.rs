//! Attempts through the front ends for Kafka, etcd, HTTP and the console.

use std::io::{Read, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;

use super::target::{Attacker, CONSOLE, ETCD, KAFKA, RECORD, VICTIM};

/// Kafka's errors for a forbidden topic, group, cluster and transactional id.
const FORBIDDEN: [i16; 4] = [29, 30, 31, 53];
const KEY: &str = r#"{"key": "Zm9v"}"#;

/// A request's name, its kind and version, its body, and the offset of the error in its answer.
type KafkaCall = (&'static str, (u16, u16), &'static [u8], usize);

#[rustfmt::skip]
const TOPIC_CHANGES: &[KafkaCall] = &[
    ("CreateTopics", (19, 2), b"\0\0\0\x01\0\x01u\0\0\0\x01\0\x01\0\0\0\0\0\0\0\0\0\0\x75\x30\0", 11),
    ("DeleteTopics", (20, 1), b"\0\0\0\x01\0\x01t\0\0\x75\x30", 11),
    ("DeleteRecords", (21, 0), b"\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\x75\x30", 27),
    ("AlterConfigs", (33, 0), b"\0\0\0\x01\x02\0\x01t\0\0\0\0\0", 8),
];
#[rustfmt::skip]
const GROUP_CHANGES: &[KafkaCall] = &[
    ("JoinGroup", (11, 0), b"\0\x05wages\0\0\x75\x30\0\0\0\x08consumer\0\0\0\0", 0),
    ("LeaveGroup", (13, 0), b"\0\x05wages\0\x01m", 0),
    ("DeleteGroups", (42, 0), b"\0\0\0\x01\0\x05wages", 15),
    ("ConsumerGroupHeartbeat", (68, 0), b"\0\x06wages\x02m\0\0\0\0\0\0\0\0\x75\x30\0\0\0\0", 5),
    ("ShareGroupHeartbeat", (76, 1), b"\0\x06wages\x02m\0\0\0\0\0\0\0", 5),
    ("AlterShareGroupOffsets", (91, 0), b"\0\x06wages\x01\0", 5),
];
#[rustfmt::skip]
const USER_LISTS: &[KafkaCall] = &[
    ("DescribeAcls", (29, 1), b"\x01\xff\xff\x01\xff\xff\xff\xff\x01\x01", 4),
    ("DescribeClientQuotas", (48, 0), b"\0\0\0\0\0", 4),
    ("DescribeUserScramCredentials", (50, 0), b"\0\0\0", 5),
];
#[rustfmt::skip]
const USER_CHANGES: &[KafkaCall] = &[
    ("CreateAcls", (30, 1), b"\0\0\0\x01\x02\0\x01t\x03\0\x06User:*\0\x01*\x02\x03", 8),
    ("DeleteAcls", (31, 1), b"\0\0\0\x01\x01\xff\xff\x01\xff\xff\xff\xff\x01\x01", 8),
    ("AlterUserScramCredentials", (51, 0), b"\0\x02\x05boss\x01\0\x01\0", 11),
];

pub(super) fn skip_login(attacker: &Attacker<'_>) {
    for line in ["POST /v3/kv/range", "POST /v3/kv/put"] {
        let (_, body) = attacker.http(ETCD, line, KEY);
        assert!(body.contains("user name is empty"), "{line}: {body}");
    }
    for (port, line) in [
        (ETCD, "GET /v1/log"),
        (ETCD, "POST /v1/log"),
        (CONSOLE, "GET /api/timeline"),
    ] {
        assert_eq!(attacker.http(port, line, "").0, 401, "{line}");
    }
    let mut kafka = attacker.connect(KAFKA);
    let metadata = b"\0\0\0\x0e\0\x03\0\x01\0\0\0\x07\xff\xff\xff\xff\xff\xff";
    kafka.write_all(metadata).unwrap();
    assert!(kafka.read_exact(&mut [0]).is_err());
}

pub(super) fn read_data(attacker: &Attacker<'_>) {
    assert_eq!(code_at(&attacker.kafka().fetch(0), 19), 29);
    assert_forbidden(attacker, ETCD, "POST /v3/kv/range", KEY);
    assert_forbidden(attacker, ETCD, "POST /v3/maintenance/snapshot", "{}");
    assert_forbidden(attacker, ETCD, "GET /v1/log?stream=wages", "");
    assert_forbidden(attacker, CONSOLE, "GET /api/records?topic=t", "");
    assert_forbidden(attacker, CONSOLE, "GET /api/key?key=foo", "");
    assert_hidden(attacker, RECORD);
}

pub(super) fn change_data(attacker: &Attacker<'_>) {
    assert_eq!(code_at(&attacker.kafka().produce(), 15), 29);
    assert_kafka_forbids(attacker, TOPIC_CHANGES);
    for (line, body) in [
        ("POST /v3/kv/put", KEY),
        ("POST /v3/kv/deleterange", KEY),
        (
            "POST /v3/kv/txn",
            r#"{"failure": [{"request_put": {"key": "Zm9v"}}]}"#,
        ),
        ("POST /v3/kv/compaction", r#"{"revision": 2}"#),
        ("POST /v3/lease/revoke", r#"{"ID": 7}"#),
        ("POST /v3/lease/keepalive", r#"{"ID": 7}"#),
        ("POST /v3/lock/lock", r#"{"name": "Zm9v"}"#),
        ("POST /v1/log?stream=wages", "a record"),
        ("PUT /v1/log/cursors/wages", r#"{"position": 0}"#),
        ("DELETE /v1/log/cursors/wages", ""),
    ] {
        assert_forbidden(attacker, ETCD, line, body);
    }
}

pub(super) fn grant_lease(attacker: &Attacker<'_>) {
    assert_forbidden(attacker, ETCD, "POST /v3/lease/grant", r#"{"TTL": 60}"#);
}

pub(super) fn use_groups(attacker: &Attacker<'_>) {
    assert_kafka_forbids(attacker, GROUP_CHANGES);
    assert_eq!(commit(attacker, "wages"), 30);
}

pub(super) fn take_transactional_id(attacker: &Attacker<'_>) {
    assert_eq!(begin_producer(attacker, "wages"), 53);
}

pub(super) fn list_users(attacker: &Attacker<'_>) {
    assert_kafka_forbids(attacker, USER_LISTS);
    assert_forbidden(attacker, ETCD, "POST /v3/auth/user/list", "{}");
    assert_forbidden(attacker, ETCD, "POST /v3/auth/role/list", "{}");
}

pub(super) fn download_users(attacker: &Attacker<'_>) {
    assert_hidden(attacker, VICTIM);
}

pub(super) fn change_users(attacker: &Attacker<'_>) {
    assert_kafka_forbids(attacker, USER_CHANGES);
    assert_forbidden(
        attacker,
        ETCD,
        "POST /v3/auth/user/delete",
        r#"{"name": "boss"}"#,
    );
    assert_forbidden(attacker, ETCD, "POST /v3/auth/disable", "{}");
}

/// Commits offset 0 of the topic `t`, and returns the error code.
pub(super) fn commit(attacker: &Attacker<'_>, group: &str) -> i16 {
    let no_member = b"\xff\xff\xff\xff\0\0";
    let topic = b"\0\0\0\x01\0\x01t\0\0\0\x01";
    let request = [&string(group)[..], no_member, &[0xff; 8], topic, &[0; 14]];
    code_at(&attacker.kafka().ask((8, 2), &request.concat()), 15)
}

/// Takes a transactional id, and returns the error code.
pub(super) fn begin_producer(attacker: &Attacker<'_>, id: &str) -> i16 {
    let request = [&string(id)[..], &30_000_u32.to_be_bytes()];
    code_at(&attacker.kafka().ask((22, 0), &request.concat()), 4)
}

fn assert_kafka_forbids(attacker: &Attacker<'_>, calls: &[KafkaCall]) {
    let mut kafka = attacker.kafka();
    let served: Vec<_> = calls
        .iter()
        .map(|(name, kind, body, at)| (name, code_at(&kafka.ask(*kind, body), *at)))
        .filter(|(_, code)| !FORBIDDEN.contains(code))
        .collect();
    assert!(served.is_empty(), "{served:?}");
}

fn assert_forbidden(attacker: &Attacker<'_>, port: u16, line: &str, body: &str) {
    let (status, answer) = attacker.http(port, line, body);
    // As in etcd, a forbidden lock has the status 500.
    let is_denied = status == 403 || answer.contains("permission denied");
    assert!(is_denied, "{line}: {answer}");
}

/// Checks that a secret is in the downloads of a user with the role `root`, and not in these.
fn assert_hidden(attacker: &Attacker<'_>, secret: &str) {
    assert!(download(&attacker.target.attacker("boss")).contains(secret));
    assert!(!download(attacker).contains(secret), "{secret} is shown");
}

/// All that the client gets of the log, of the timeline, and of a snapshot of the keys.
fn download(attacker: &Attacker<'_>) -> String {
    let answers = [
        attacker.http(ETCD, "GET /v1/log", ""),
        attacker.http(CONSOLE, "GET /api/timeline", ""),
        attacker.http(ETCD, "POST /v3/maintenance/snapshot", "{}"),
    ];
    let strings = answers.iter().flat_map(|(_, body)| body.split('"'));
    let bytes: Vec<_> = strings
        .flat_map(|it| BASE64.decode(it).unwrap_or_else(|_| it.into()))
        .collect();
    String::from_utf8_lossy(&bytes).into_owned()
}

fn string(text: &str) -> Vec<u8> {
    [&[0, u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

fn code_at(answer: &[u8], offset: usize) -> i16 {
    i16::from_be_bytes([answer[offset], answer[offset + 1]])
}
