//! Avro's types, and hostile schemas and records.

use serde_json::{Value, json};

use crate::DecodeError;

fn decode(schema: &Value, data: &[u8]) -> Result<String, DecodeError> {
    crate::tests::decode("AVRO", &schema.to_string(), data).map(|it| it.json)
}

fn record(name: &str, field: Value) -> Value {
    json!({"type": "record", "name": name, "fields": [{"name": "x", "type": field}]})
}

#[test]
fn each_type_has_its_json() {
    let logical = |base, name| json!({"type": base, "logicalType": name, "scale": 3});
    let lowest = [[0xff; 9].as_slice(), &[1]].concat();
    let cases: [(Value, &[u8], &str); 12] = [
        (json!("long"), &lowest, "-9223372036854775808"),
        (json!("float"), &0.1_f32.to_le_bytes(), "0.1"),
        (json!("double"), &f64::NAN.to_le_bytes(), r#""NaN""#),
        (json!(["null", "string"]), b"\x02\x04\"\n", r#""\"\n""#),
        (json!("bytes"), b"bare", r#""YmFyZQ==""#),
        (
            json!({"type": "enum", "name": "E", "symbols": ["A", "B"]}),
            &[2],
            r#""B""#,
        ),
        // The second block has a negative count, and its size.
        (
            json!({"type": "array", "items": "boolean"}),
            &[2, 1, 1, 2, 0, 0],
            "[true,false]",
        ),
        (
            json!({"type": "map", "values": "int"}),
            b"\x02\x02k\x05\x00",
            r#"{"k":-3}"#,
        ),
        (logical("int", "date"), &[1], r#""1969-12-31""#),
        (
            logical("long", "timestamp-millis"),
            &[2],
            r#""1970-01-01T00:00:00.001Z""#,
        ),
        (
            logical("long", "timestamp-millis"),
            &lowest,
            "-9223372036854775808",
        ),
        (
            record("R", logical("bytes", "decimal")),
            &[2, 0xfb],
            r#"{"x":-0.005}"#,
        ),
    ];

    for (schema, data, expected) in cases {
        assert_eq!(decode(&schema, data).as_deref(), Ok(expected), "{schema}");
    }
}

/// Two types have the short name `T`.
#[test]
fn a_short_name_means_the_type_of_its_namespace() {
    let fixed = |name, size| json!({"type": "fixed", "name": name, "size": size});
    let schema = json!([fixed("T", 1), fixed("a.T", 2), record("a.R", json!("T"))]);

    assert_eq!(decode(&schema, &[4, 0, 0]).unwrap(), r#"{"x":"AAA="}"#);
}

#[test]
fn bytes_of_another_schema_are_refused() {
    let schema = json!(["boolean", "string"]);
    for data in [
        &[][..],
        &[4],
        &[0, 2],
        &[0, 1, 1],
        &[2, 1],
        &[2, 0xfe, 0xff, 0xff, 0x7f],
        &[2, 2, 0xff],
    ] {
        assert!(
            matches!(decode(&schema, data), Err(DecodeError::Mismatch(_))),
            "{data:?}"
        );
    }
}

/// SCHEMA-1.
#[test]
fn values_just_beyond_the_limits_are_refused() {
    let list = record("R", json!(["null", "R"]));
    let links = [vec![2; crate::json::DEPTH_MAX + 1], vec![0]].concat();
    let nulls = json!({"type": "array", "items": "null"});
    let doubling = (0..17).fold(record("R0", json!("null")), |inner, level| {
        let fields = json!([{"name": "a", "type": inner}, {"name": "b".repeat(100), "type": format!("R{level}")}]);
        json!({"type": "record", "name": format!("R{}", level + 1), "fields": fields})
    });

    for (schema, data) in [
        (list, &links[..]),
        // Two million items.
        (nulls, &[0x80, 0x92, 0xf4, 1, 0]),
        (doubling, &[]),
    ] {
        assert_eq!(decode(&schema, data), Err(DecodeError::TooLarge));
    }
}

/// SCHEMA-1. Each type would have a copy of the namespace.
#[test]
fn a_schema_that_multiplies_a_long_name_is_refused() {
    let types = (0..1_000).map(|it| json!({"type": "fixed", "name": format!("F{it}"), "size": 0}));
    let schema = record(&format!("{}.R", "n".repeat(5_000)), types.collect());

    assert_eq!(
        decode(&schema, &[0]),
        Err(DecodeError::invalid_schema("it is too large"))
    );
}
