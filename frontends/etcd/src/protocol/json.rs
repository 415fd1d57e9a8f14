//! Fields of etcd's messages in JSON: 64-bit numbers as text, bytes as base64, enumerations by
//! name. Numbers, names and camelCase are accepted, too.

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer};
use serde_json::Value;

/// Turns names of fields from camelCase into those of the schema; `ID` and `TTL` stay. Leaves out
/// fields that are `null`, which means not set.
pub(crate) fn with_schema_names(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            let renamed =
                fields.map(|(name, value)| (schema_name(&name), with_schema_names(value)));
            Value::Object(renamed.collect())
        }
        Value::Array(items) => items.into_iter().map(with_schema_names).collect(),
        other => other,
    }
}

fn schema_name(name: &str) -> String {
    if name.starts_with(|first: char| first.is_ascii_uppercase()) {
        return name.to_owned();
    }
    let mut schema = String::with_capacity(name.len() + 4);
    for letter in name.chars() {
        if letter.is_ascii_uppercase() {
            schema.push('_');
        }
        schema.push(letter.to_ascii_lowercase());
    }
    schema
}

/// A number, or its text.
fn number<N: FromStr<Err: Display>, E: serde::de::Error>(value: &Value) -> Result<N, E> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        other => return Err(E::custom(format!("{other} is not an integer"))),
    };
    text.parse()
        .map_err(|why| E::custom(format!("`{text}` is not an integer of that field: {why}")))
}

pub(crate) mod integer {
    use super::{Deserialize, Deserializer, Display, FromStr, Serializer, Value, number};

    pub(crate) fn serialize<S: Serializer, N: Display>(
        value: &N,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, N: FromStr<Err: Display>>(
        from: D,
    ) -> Result<N, D::Error> {
        number(&Value::deserialize(from)?)
    }
}

pub(crate) mod base64 {
    use ::base64::Engine;
    use ::base64::alphabet;
    use ::base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
    use bytes::Bytes;
    use serde::de::Error;

    use super::{Deserialize, Deserializer, Serializer};

    const LENIENT: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
    const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);

    pub(crate) fn encode(bytes: &[u8]) -> String {
        STANDARD.encode(bytes)
    }

    pub(crate) fn serialize<S: Serializer>(value: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&encode(value))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let mut text = String::deserialize(from)?;
        // Some encoders break lines.
        text.retain(|letter| !matches!(letter, '\r' | '\n'));
        let is_url_safe = text.contains(['-', '_']);
        let alphabet = if is_url_safe { &URL_SAFE } else { &STANDARD };
        let decoded = alphabet.decode(&text);
        decoded
            .map(Bytes::from)
            .map_err(|why| D::Error::custom(format!("`{text}` is not base64: {why}")))
    }
}

pub(crate) fn base64_list<S: Serializer>(values: &[Bytes], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(values.iter().map(|value| base64::encode(value)))
}

/// Writes the name of an enumeration's value, which counts from 0.
pub(crate) fn write_name<S: Serializer>(
    value: i32,
    names: &[&str],
    to: S,
) -> Result<S::Ok, S::Error> {
    match usize::try_from(value)
        .ok()
        .and_then(|value| names.get(value))
    {
        Some(name) => to.serialize_str(name),
        None => to.serialize_i32(value),
    }
}

/// Reads a value of an enumeration by name or number.
pub(crate) fn read_name<E: serde::de::Error>(value: &Value, names: &[&str]) -> Result<i32, E> {
    let named = value
        .as_str()
        .and_then(|name| names.iter().position(|known| *known == name));
    match named.and_then(|value| i32::try_from(value).ok()) {
        Some(value) => Ok(value),
        None => number(value),
    }
}

/// Fields with their default are left out.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use crate::protocol::{Operation, RangeRequest, RangeResponse, ResponseHeader, TxnRequest};

    fn read<T: serde::de::DeserializeOwned>(text: &str) -> T {
        let value = serde_json::from_str(text).unwrap();
        serde_json::from_value(super::with_schema_names(value)).unwrap()
    }

    #[test]
    fn requests_are_read_in_all_spellings() {
        let expected = RangeRequest {
            key: "foo".into(),
            range_end: "fop".into(),
            limit: i64::MAX,
            sort_order: 2,
            ..RangeRequest::default()
        };
        let max = i64::MAX;
        for text in [
            format!(
                r#"{{"key":"Zm9v\n","range_end":"Zm9w","limit":"{max}","sort_order":"DESCEND"}}"#
            ),
            format!(
                r#"{{"key":"Zm9v","rangeEnd":"Zm9w","limit":{max},"sortOrder":2,"new_field":[]}}"#
            ),
        ] {
            assert_eq!(read::<RangeRequest>(&text), expected, "{text}");
        }
    }

    #[test]
    fn transactions_are_read_with_their_operations() {
        let txn: TxnRequest = read(
            r#"{"compare":[{"target":"CREATE","key":"Zm9v","createRevision":"3"}],
                "success":[{"requestPut":{"key":"Zm9v","lease":7587869134698888209}}]}"#,
        );
        assert_eq!(txn.compare[0].create_revision, 3);
        let Some(Operation::Put(put)) = &txn.success[0].request else {
            panic!("{txn:?}");
        };
        assert_eq!(put.lease, 7_587_869_134_698_888_209);
    }

    #[test]
    fn what_is_null_is_not_set() {
        let request: RangeRequest = read(r#"{"key":"Zm9v\n","limit":null,"keysOnly":null}"#);
        assert_eq!((&request.key[..], request.limit), (&b"foo"[..], 0));
    }

    #[test]
    fn a_condition_or_operation_that_cannot_be_read_is_an_error() {
        for text in [
            r#"{"compare":[{"target":"VALUE","key":"Zm9v","value":"!"}]}"#,
            r#"{"success":[{"request_put":{"key":"Zm9v","value":"!"}}]}"#,
        ] {
            let value = super::with_schema_names(serde_json::from_str(text).unwrap());
            let error = serde_json::from_value::<TxnRequest>(value).unwrap_err();
            assert!(error.to_string().contains("not base64"), "{error}");
        }
    }

    #[test]
    fn answers_leave_out_what_is_zero() {
        let response = RangeResponse {
            header: Some(ResponseHeader {
                revision: 7,
                ..ResponseHeader::default()
            }),
            count: 1,
            ..RangeResponse::default()
        };
        let text = serde_json::to_string(&response).unwrap();
        assert_eq!(text, r#"{"header":{"revision":"7"},"count":"1"}"#);
    }
}
