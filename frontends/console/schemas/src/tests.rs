//! Framing, references and the cache, with a registry in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::Clock;
use milonga_host::sync::Mutex;
use serde_json::{Value, json};

use crate::cache::{CACHE_BYTES_MAX, FAILURE_LIFETIME, SchemaCache};
use crate::compiled::CompiledSchema;
use crate::decoder::BlockingDecoder;
use crate::framing::SchemaKey;
use crate::registry::Registry;
use crate::{DecodeError, DecodedPart, FramedPart, RecordPart, RegistryUrl, SchemaId};

const FIRST: &str = "/schemas/ids/1?subject=t-value";

/// Has answers by path, and remembers the requests. A null stands for an outage.
#[derive(Clone, Default)]
struct MemoryRegistry {
    answers: Arc<Mutex<BTreeMap<String, Value>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Registry for MemoryRegistry {
    fn fetch(&self, path: &str) -> Result<Vec<u8>, DecodeError> {
        self.requests.lock().push(path.to_owned());
        match self.answers.lock().get(path) {
            None => Err(DecodeError::UnknownSchema),
            Some(Value::Null) => Err(DecodeError::unavailable("down")),
            Some(answer) => Ok(answer.to_string().into()),
        }
    }
}

impl MemoryRegistry {
    fn set(&self, path: &str, answer: Value) -> &Self {
        self.answers.lock().insert(path.to_owned(), answer);
        self
    }

    fn decoder(&self) -> BlockingDecoder {
        BlockingDecoder::new(Box::new(self.clone()), &Clock::real())
    }
}

fn find(part: RecordPart, bytes: &[u8], headers: &[(&str, &[u8])]) -> Option<FramedPart> {
    let headers = headers
        .iter()
        .map(|(name, value)| (name.as_bytes(), *value));
    FramedPart::find("t", part, bytes, headers, 1 << 20)
}

fn prefixed(id: u8, data: &[u8]) -> FramedPart {
    find(RecordPart::Value, &[&[0, 0, 0, 0, id], data].concat(), &[]).unwrap()
}

/// Decodes `data` after a prefix that names `schema`.
pub(crate) fn decode(kind: &str, schema: &str, data: &[u8]) -> Result<DecodedPart, DecodeError> {
    let registry = MemoryRegistry::default();
    registry.set(FIRST, json!({"schemaType": kind, "schema": schema}));
    registry.decoder().decode(&prefixed(1, data))
}

fn reference(name: &str) -> Value {
    json!({"name": name, "subject": name, "version": 1})
}

/// A header's value is not prefixed, even if it looks so.
#[test]
fn a_header_wins_over_a_prefix_of_its_own_part_only() {
    let guid: Vec<u8> = (1..=17).collect();
    let headers = [("__value_schema_id", &guid[..])];
    let bytes = [0, 0, 0, 0, 7, 2];

    let value = find(RecordPart::Value, &bytes, &headers).unwrap();
    let key = find(RecordPart::Key, &bytes, &headers).unwrap();

    assert_eq!(
        value.schema.to_string(),
        "02030405-0607-0809-0a0b-0c0d0e0f1011"
    );
    assert_eq!(value.data.unwrap(), bytes);
    assert_eq!((key.schema, key.data), (SchemaId::Number(7), Some(vec![2])));
}

/// Kafka Streams writes counts as integers of eight bytes.
#[test]
fn text_and_small_integers_name_no_schema() {
    for bytes in [&b"{}"[..], &[], &[0, 0, 1], &5_u64.to_be_bytes(), &[1; 20]] {
        assert_eq!(find(RecordPart::Value, bytes, &[]), None, "{bytes:?}");
    }
}

#[test]
fn json_keeps_its_numbers_and_loses_its_line_breaks() {
    let decoded = decode("JSON", "{}", b"{\r\n\"a\":1.10,\n\"b\":\"\\n\"}");

    assert_eq!(decoded.unwrap().json, r#"{"a":1.10,"b":"\n"}"#);
    assert!(matches!(
        decode("JSON", "{}", b"{"),
        Err(DecodeError::Mismatch(_))
    ));
}

/// Two files import the same third one, whose subject has a slash.
#[test]
fn each_reference_is_requested_once() {
    let file = |text: &str, references: &[&str]| {
        let references: Vec<_> = references.iter().map(|it| reference(it)).collect();
        let schema = format!("syntax = 'proto3'; {text}");
        json!({"schemaType": "PROTOBUF", "schema": schema, "references": references})
    };
    let registry = MemoryRegistry::default();
    registry
        .set(
            FIRST,
            file("import 'b'; message A { B b = 1; C c = 2; }", &["b", "x/c"]),
        )
        .set(
            "/subjects/b/versions/1?deleted=true",
            file(
                "import 'missing'; import public 'x/c'; message B { C c = 1; }",
                &["x/c"],
            ),
        )
        .set(
            "/subjects/x%2Fc/versions/1?deleted=true",
            file("message C { bool on = 1; }", &[]),
        );

    let decoded = registry
        .decoder()
        .decode(&prefixed(1, &[0, 10, 4, 10, 2, 8, 1]));

    assert_eq!(decoded.unwrap().json, r#"{"b":{"c":{"on":true}}}"#);
    assert_eq!(registry.requests.lock().len(), 3);
}

/// Confluent's "Use Schema Contexts": ids and unqualified references count within a context.
#[test]
fn one_id_names_another_schema_in_each_context() {
    let registry = MemoryRegistry::default();
    let flag = json!({"type": "enum", "name": "Flag", "symbols": ["OFF", "ON"]}).to_string();
    let in_context =
        json!({"subject": ":.far:t-value", "schema": "\"Flag\"", "references": [reference("f")]});
    registry
        .set("/schemas/ids/1", json!({"schema": "\"int\""}))
        .set(FIRST, in_context)
        .set(
            "/subjects/%3A.far%3Af/versions/1?deleted=true",
            json!({"schema": flag}),
        );
    let mut decoder = registry.decoder();

    let decoded = ["t", "other"].map(|topic| {
        let bytes = [0, 0, 0, 0, 1, 2];
        let part = FramedPart::find(topic, RecordPart::Value, &bytes, std::iter::empty(), 9);
        decoder.decode(&part.unwrap()).unwrap().json
    });

    assert_eq!(decoded, ["\"ON\"", "1"]);
}

/// SCHEMA-1.
#[test]
fn a_long_chain_of_references_is_refused() {
    let registry = MemoryRegistry::default();
    let link =
        |next: u32| json!({"schema": "\"null\"", "references": [reference(&next.to_string())]});
    registry.set(FIRST, link(0));
    for number in 0..1_000 {
        registry.set(
            &format!("/subjects/{number}/versions/1?deleted=true"),
            link(number + 1),
        );
    }

    let decoded = registry.decoder().decode(&prefixed(1, &[]));

    assert_eq!(
        decoded,
        Err(DecodeError::invalid_schema("it has too many references"))
    );
}

/// Otherwise each record of a page would wait for the same timeout.
#[tokio::test(start_paused = true)]
async fn an_outage_costs_one_request_and_spares_known_schemas() {
    let registry = MemoryRegistry::default();
    let null = json!({"schema": "\"null\""});
    registry
        .set(FIRST, null.clone())
        .set("/schemas/ids/2?subject=t-value", Value::Null);
    let mut decoder = registry.decoder();
    let mut decodes = |id| decoder.decode(&prefixed(id, &[])).is_ok();

    let during = [1, 2, 3, 2, 1].map(&mut decodes);
    registry.set("/schemas/ids/2?subject=t-value", null);
    Clock::real().sleep(FAILURE_LIFETIME).await;

    assert_eq!(during, [true, false, false, false, true]);
    assert_eq!(registry.requests.lock().len(), 2);
    assert!(decodes(2));
}

/// SCHEMA-1.
#[test]
fn the_cache_keeps_no_more_than_its_limit() {
    let (mut cache, now) = (SchemaCache::default(), Clock::real().now());
    let ids = (0..10).map(|number| SchemaKey {
        id: SchemaId::Number(number),
        subject: String::new(),
    });

    for id in ids.clone() {
        cache.insert(
            id,
            Ok(Arc::new(CompiledSchema::Json)),
            CACHE_BYTES_MAX / 4,
            now,
        );
    }

    assert!((1..=4).contains(&ids.filter_map(|key| cache.find(&key, now)).count()));
}

/// SCHEMA-2. Confluent Cloud's secrets have slashes.
#[test]
fn a_login_leaves_the_url() {
    let url: RegistryUrl = "https://key:a/b%40@registry:8081/api/".parse().unwrap();

    assert_eq!(format!("{url:?}"), "https://registry:8081/api");
    assert_eq!(url.authorization.unwrap(), "Basic a2V5OmEvYkA=");
    for text in [
        "registry:8081",
        "http://",
        "http://a,http://b",
        "http://ann@a",
        "http://a:b@c,http://a:b@d",
    ] {
        assert!(text.parse::<RegistryUrl>().is_err(), "{text}");
    }
}
