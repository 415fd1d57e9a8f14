//! ETCD-13: no input makes a decoder panic, or take memory out of proportion.
//!
//! `MILONGA_DECODER_INPUTS` sets the number of damaged inputs for each decoder.

#![allow(clippy::unwrap_used, reason = "these are tests")]

mod harness;

use std::cell::Cell;
use std::io::Read;
use std::sync::Once;

use axum::body::to_bytes;
use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::Compression;
use flate2::bufread::GzEncoder;
use milonga_host::Random;
use serde_json::Value;
use tower::ServiceExt;

use self::harness::{Decoder, Harness, METHODS, framed, json_request, sent_by};

/// The index of a method, and an input for it.
type Sample = (usize, Vec<u8>);

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// The runtime would hide a panic in the task of a stream.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            report(panic);
        }));
    });
}

fn input_count() -> usize {
    std::env::var("MILONGA_DECODER_INPUTS").map_or(2_000, |it| it.parse().unwrap())
}

#[test]
fn damaged_input_is_decoded_or_refused_within_bounded_memory() {
    record_panics();
    let inputs = input_count();
    let harness = Harness::new();
    for decoder in Decoder::ALL {
        let samples = samples(&harness, decoder);
        let random = Random::seeded(1);
        let mut accepted = 0;
        for number in 0..inputs {
            let (method, sample) = &samples[number % samples.len()];
            accepted += usize::from(harness.feed(decoder, *method, &mutated(&random, sample)));
            assert!(!HAS_PANICKED.get(), "input {number} of {decoder:?}");
        }
        // Otherwise the inputs would not get past the first check, or never fail one.
        let share = inputs / 100..inputs - inputs / 100;
        assert!(share.contains(&accepted), "{decoder:?}: {accepted}");
    }
}

/// A reader's input never reaches the log, or the code that applies updates.
#[test]
fn damaged_input_of_a_writer_does_not_stop_the_keyspace() {
    // Inputs remove the keys and the lease that the samples name.
    const INPUTS_PER_KEYSPACE: usize = 200;
    record_panics();
    for decoder in [Decoder::Protobuf, Decoder::Json] {
        let samples = samples(&Harness::new(), decoder);
        let random = Random::seeded(2);
        let mut has_written = false;
        for first in (0..input_count()).step_by(INPUTS_PER_KEYSPACE) {
            let harness = Harness::new();
            let before = database(&harness);
            for number in first..first + INPUTS_PER_KEYSPACE {
                let (method, sample) = &samples[number % samples.len()];
                harness.feed_as_writer(decoder, *method, &mutated(&random, sample));
                assert!(!HAS_PANICKED.get(), "input {number} of {decoder:?}");
            }
            has_written |= database(&harness) != before;
        }
        assert!(has_written, "{decoder:?}");
    }
}

#[test]
fn undamaged_messages_and_files_are_accepted() {
    let harness = Harness::new();
    for decoder in [
        Decoder::Frames,
        Decoder::Protobuf,
        Decoder::Gzip,
        Decoder::Snapshot,
    ] {
        for (method, sample) in samples(&harness, decoder) {
            assert!(
                harness.feed(decoder, method, &sample),
                "{decoder:?} {method}"
            );
        }
    }
}

/// Damage seldom gives a number of ten bytes.
#[test]
fn extreme_numbers_in_any_field_do_not_stop_the_keyspace() {
    record_panics();
    for (path, message) in messages() {
        let (harness, method) = (Harness::new(), method(path).unwrap());
        for tag in 1..=13 {
            for number in [i64::MIN, -1, i64::MAX] {
                // The last value of a field counts.
                let mut input = message.clone();
                prost::encoding::int64::encode(tag, &number, &mut input);
                harness.feed(Decoder::Protobuf, method, &input);
                harness.feed_as_writer(Decoder::Protobuf, method, &input);
                assert!(!HAS_PANICKED.get(), "{number} in field {tag} of {path}");
            }
        }
    }
}

/// Each handler must pass its caller's rights on.
#[test]
fn a_reader_changes_nothing_with_any_method() {
    let harness = Harness::new();
    let before = database(&harness);

    for (method, sample) in samples(&harness, Decoder::Protobuf) {
        harness.feed(Decoder::Protobuf, method, &sample);
        assert!(database(&harness) == before, "{:?}", METHODS[method]);
    }
}

/// Regression: a transaction was decoded before its operations were counted.
#[test]
fn long_lists_are_refused_within_bounded_memory() {
    let harness = Harness::new();
    let txn = method("kv/txn").unwrap();
    let protobuf = field(1, &field(3, b"k")).repeat(20_000);
    let json = format!(
        r#"{{"compare":[{}]}}"#,
        vec![r#"{"key":"aw"}"#; 100_000].join(",")
    );

    assert!(!harness.feed(Decoder::Protobuf, txn, &protobuf));
    assert!(!harness.feed(Decoder::Protobuf, txn, &nested(protobuf, 2)));
    assert!(!harness.feed(Decoder::Json, txn, json.as_bytes()));
}

/// A value must not be copied for each level around it.
#[test]
fn nesting_is_limited_and_takes_no_more_memory() {
    let harness = Harness::new();
    let txn = method("kv/txn").unwrap();
    let key = "A".repeat(200_000);
    for (levels, is_accepted) in [(40, true), (60, false), (100, false)] {
        let protobuf = nested(field(1, &field(3, key.as_bytes())), levels);
        let mut json = format!(r#"{{"compare":[{{"key":"{key}"}}]}}"#);
        for _ in 0..levels {
            json = format!(r#"{{"success":[{{"request_txn":{json}}}]}}"#);
        }

        assert_eq!(harness.feed(Decoder::Protobuf, txn, &protobuf), is_accepted);
        assert_eq!(
            harness.feed(Decoder::Json, txn, json.as_bytes()),
            is_accepted
        );
    }
}

/// Streams and single messages have a reader each.
#[test]
fn the_limit_on_a_message_holds_after_unpacking() {
    let harness = Harness::new();
    let packed = gzip(&field(9, &vec![0; 2 << 20]));
    for path in ["lease/revoke", "lease/keepalive"] {
        assert!(!harness.feed(Decoder::Gzip, method(path).unwrap(), &packed));
    }
}

fn method(path: &str) -> Option<usize> {
    METHODS.iter().position(|(known, _)| *known == path)
}

fn samples(harness: &Harness, decoder: Decoder) -> Vec<Sample> {
    let encoded = |encode: fn(&[u8]) -> Vec<u8>| {
        messages()
            .iter()
            .map(|(path, message)| (method(path).unwrap(), encode(message)))
            .collect()
    };
    match decoder {
        Decoder::Frames => encoded(|message| framed(false, message)),
        Decoder::Protobuf => encoded(<[u8]>::to_vec),
        Decoder::Gzip => encoded(gzip),
        Decoder::Json => json_samples(),
        Decoder::Snapshot => vec![(0, database(harness))],
    }
}

/// A valid message for each method.
fn messages() -> [(&'static str, Vec<u8>); METHODS.len()] {
    [key_messages(), auth_messages()]
        .concat()
        .try_into()
        .unwrap()
}

fn auth_messages() -> Vec<(&'static str, Vec<u8>)> {
    let ann_and = |second: &[u8]| [field(1, b"ann"), field(2, second)].concat();
    let hash = BASE64_STANDARD.encode(format!("$2a$04${}", ".".repeat(53)));
    let team = field(1, b"team");
    let keys = [field(2, b"ka"), field(3, b"kz")].concat();
    vec![
        ("auth/authenticate", ann_and(b"wrong")),
        (
            "auth/user/add",
            [field(1, b"bob"), field(3, &[]), field(4, hash.as_bytes())].concat(),
        ),
        (
            "auth/user/changepw",
            [field(1, b"ann"), field(3, hash.as_bytes())].concat(),
        ),
        ("auth/user/get", field(1, b"ann")),
        ("auth/user/grant", ann_and(b"team")),
        ("auth/user/revoke", ann_and(b"team")),
        ("auth/role/get", team.clone()),
        ("auth/role/grant", [team.clone(), field(2, &keys)].concat()),
        ("auth/role/revoke", [team, keys].concat()),
    ]
}

fn key_messages() -> Vec<(&'static str, Vec<u8>)> {
    let number = |field: u8, value: u8| vec![field << 3, value];
    let key = field(1, b"ka");
    let keys = [key.clone(), field(2, b"kz")].concat();
    let range = [
        keys.clone(),
        number(3, 1),
        number(4, 3),
        number(5, 2),
        number(6, 4),
    ]
    .concat();
    let compare = field(
        1,
        &[number(1, 1), number(2, 2), field(3, b"ka"), number(6, 1)].concat(),
    );
    let inner = [compare.clone(), field(2, &field(1, &range))].concat();
    let txn = [compare, nested(inner, 2), field(3, &field(2, &keys))].concat();
    let watch = [keys.clone(), number(3, 2), field(5, &[1]), number(7, 5)].concat();
    let leader = field(1, &[keys.clone(), number(3, 2)].concat());
    let lock = [key.clone(), number(2, 11)].concat();
    vec![
        ("kv/range", range),
        (
            "kv/rangestream",
            [keys.clone(), number(3, 1), number(4, 3)].concat(),
        ),
        ("kv/put", [keys.clone(), number(3, 11)].concat()),
        ("kv/deleterange", keys),
        ("kv/txn", txn),
        ("kv/compaction", number(1, 3)),
        ("watch", field(1, &watch)),
        ("lease/grant", number(1, 60)),
        ("lease/revoke", number(1, 11)),
        ("lease/keepalive", number(1, 11)),
        ("lease/timetolive", [number(1, 11), number(2, 1)].concat()),
        ("lease/leases", vec![]),
        ("cluster/member/list", number(1, 1)),
        ("maintenance/alarm", number(3, 1)),
        ("maintenance/hashkv", number(1, 3)),
        ("lock/lock", lock.clone()),
        ("lock/unlock", key.clone()),
        ("election/campaign", lock),
        ("election/proclaim", leader.clone()),
        ("election/resign", leader),
        ("election/observe", key),
    ]
}

/// The recorded requests, and one for each method with the fields that they lack.
fn json_samples() -> Vec<Sample> {
    let recorded = include_str!("../answers.jsonl").lines().filter_map(|line| {
        let line: Value = serde_json::from_str(line).unwrap();
        Some((
            method(line["path"].as_str()?)?,
            line["request"].to_string().into_bytes(),
        ))
    });
    let others = br#"{"name":"aw","leader":{"key":"aw","rev":2},"action":"GET","memberID":null}"#;
    let auth = br#"{"name":"team","user":"ann","role":"team","options":{},"perm":{"permType":"WRITE","key":"aw"}}"#;
    recorded
        .chain(
            auth_messages()
                .iter()
                .map(|(path, _)| (method(path).unwrap(), auth.to_vec())),
        )
        .chain((0..METHODS.len()).map(|method| (method, others.to_vec())))
        .collect()
}

/// A snapshot without its checksum, at which all damage would be refused.
fn database(harness: &Harness) -> Vec<u8> {
    let lines = harness.runtime.block_on(async {
        let request = sent_by(
            &harness.writer,
            json_request("maintenance/snapshot", vec![]),
        );
        let Ok(response) = harness.routes.clone().oneshot(request).await;
        to_bytes(response.into_body(), usize::MAX).await.unwrap()
    });
    let blob = |line: Value| BASE64_STANDARD.decode(line["result"]["blob"].as_str().unwrap());
    let mut blobs: Vec<_> = serde_json::Deserializer::from_slice(&lines)
        .into_iter()
        .map(|line| blob(line.unwrap()).unwrap())
        .collect();
    blobs.pop();
    blobs.concat()
}

/// A field of protobuf that has a length.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    prost::encode_length_delimiter(content.len(), &mut field).unwrap();
    field.extend(content);
    field
}

fn nested(txn: Vec<u8>, levels: usize) -> Vec<u8> {
    (0..levels).fold(txn, |inner, _| field(2, &field(4, &inner)))
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut packed = vec![];
    GzEncoder::new(message, Compression::fast())
        .read_to_end(&mut packed)
        .unwrap();
    packed
}

fn mutated(random: &Random, sample: &[u8]) -> Vec<u8> {
    const PAGE_BYTES: usize = 4_096;
    let below = |end: usize| random.below(end as u64) as usize;
    let mut bytes = sample.to_vec();
    for _ in 0..=below(3) {
        let mut at = below(bytes.len() + 1);
        let mut kind = below(8);
        // The pages of a database are empty behind their beginning, and must stay in place.
        if sample.len() > 8 * PAGE_BYTES && below(16) > 0 {
            at = (at - at % PAGE_BYTES + below(1 << (4 + below(6)))).min(bytes.len());
            kind = below(4);
        }
        let end = (at + below(1 << below(7))).min(bytes.len());
        match kind {
            0 | 1 => bytes[at..]
                .iter_mut()
                .take(1)
                .for_each(|byte| *byte ^= 1 << below(8)),
            2 => bytes[at..end].fill([0, 1, b'9', 0x7f, 0x80, 0xff][below(6)]),
            3 => bytes[at..end].fill_with(|| random.next() as u8),
            4 => bytes.truncate(at),
            5 => drop(bytes.drain(at..end)),
            6 => bytes.insert(at, random.next() as u8),
            // Makes lists long, and nesting deep.
            _ => {
                let repeated = bytes[at..end].repeat(1 << below(13));
                bytes.splice(at..at, repeated);
            }
        }
    }
    bytes
}
