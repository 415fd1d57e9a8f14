//! The paths of messages, imports, and the limits of schemas and records.

use prost_reflect::prost::Message;
use prost_reflect::prost_types::Any;

use crate::json::DEPTH_MAX;
use crate::{DecodeError, DecodedPart};

const ORDER: &str = "package shop; message Order {
    map<string, string> tags = 1;
    message Payment { int64 cents = 1; }
    message Refund { string reason = 2; }
}";

fn decode(text: &str, data: &[u8]) -> Result<DecodedPart, DecodeError> {
    crate::tests::decode("PROTOBUF", &format!("syntax = 'proto3'; {text}"), data)
}

/// The path 0, 1 is `Payment` from Python, and `Refund` from JavaScript.
#[test]
fn the_fields_decide_between_the_two_meanings_of_a_path() {
    let cases: [(&[u8], &str, &str); 5] = [
        (&[0], "shop.Order", r#"{"tags":{}}"#),
        (&[4, 0, 0, 8, 7], "shop.Order.Payment", r#"{"cents":7}"#),
        (&[4, 0, 2, 8, 7], "shop.Order.Payment", r#"{"cents":7}"#),
        (
            &[4, 0, 2, 18, 1, b'x'],
            "shop.Order.Refund",
            r#"{"reason":"x"}"#,
        ),
        (&[4, 0, 4], "shop.Order.Refund", r#"{"reason":""}"#),
    ];

    for (data, name, json) in cases {
        let decoded = decode(ORDER, data).unwrap();
        assert_eq!(
            (decoded.name.as_deref(), &*decoded.json),
            (Some(name), json)
        );
    }
}

#[test]
fn a_message_without_a_path_is_the_first_and_a_wrong_path_is_refused() {
    let bare = decode(ORDER, b"\x0a\x06\x0a\x01k\x12\x01v");
    let wrong = decode(ORDER, &[2, 2]);

    assert_eq!(bare.unwrap().json, r#"{"tags":{"k":"v"}}"#);
    assert_eq!(wrong, Err(super::no_message()));
}

/// Regression: with Karapace, the map was a list, and JavaScript's path led to its entry.
#[test]
fn a_map_that_is_spelled_out_is_a_map() {
    let text = |key_type| {
        format!(
            "message M {{
                repeated .M.MyTagsEntry my_tags = 1;
                message MyTagsEntry {{ option map_entry = true; {key_type} key = 1; string value = 2; }}
                message Next {{}}
            }}"
        )
    };
    let entry = b"\x00\x0a\x06\x0a\x01k\x12\x01v";

    let map = decode(&text("string"), entry).unwrap();
    let next = decode(&text("string"), &[4, 0, 0]).unwrap();
    let no_map = decode(&text("bytes"), entry).unwrap();

    assert_eq!(map.json, r#"{"my_tags":{"k":"v"}}"#);
    assert_eq!(next.name.unwrap(), "M.Next");
    assert_eq!(no_map.json, r#"{"my_tags":[{"key":"aw==","value":"v"}]}"#);
}

/// Kafka Connect's converter writes such files.
#[test]
fn imports_that_registries_leave_out_are_known_or_needless() {
    let text = "import 'confluent/meta.proto'; import 'google/type/date.proto';
        import 'google/protobuf/timestamp.proto';
        message Row {
            google.type.Date day = 1 [(confluent.field_meta) = { doc: 'a' }];
            google.protobuf.Timestamp paid_at = 2;
        }";

    let decoded = decode(text, &[0, 10, 2, 24, 9, 18, 2, 8, 60]).unwrap();

    let expected = r#"{"day":{"year":0,"month":0,"day":9},"paid_at":"1970-01-01T00:01:00Z"}"#;
    assert_eq!(decoded.json, expected);
}

/// SCHEMA-1.
#[test]
fn a_record_just_beyond_the_limit_of_depth_is_refused() {
    let text = "import 'google/protobuf/any.proto'; message M { google.protobuf.Any any = 1; }";
    let chain = (0..=DEPTH_MAX).fold(vec![], |value, _| {
        let type_url = "type.googleapis.com/M".to_owned();
        [
            vec![10],
            Any { type_url, value }.encode_length_delimited_to_vec(),
        ]
        .concat()
    });

    assert_eq!(
        decode(text, &[vec![0], chain].concat()),
        Err(DecodeError::TooLarge)
    );
}

/// SCHEMA-1.
#[test]
fn a_schema_just_beyond_the_limit_of_memory_is_refused() {
    let messages: String = (0..1_000).map(|it| format!("message M{it} {{}}")).collect();
    let with_package = |bytes| decode(&format!("package {}; {messages}", "p".repeat(bytes)), &[0]);

    assert_eq!(with_package(100).unwrap().json, "{}");
    assert_eq!(
        with_package(5_000),
        Err(DecodeError::invalid_schema("it is too large"))
    );
}
