//! Requests in JSON, as lenient as etcd's gateway: camelCase, `null` and unknown fields are
//! accepted. Pure.

use milonga_store::keys::error::EtcdError;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::Status;

use crate::protocol::error::GrpcError;

/// Values that a body may have for each condition or operation: twice those of the largest one.
const VALUES_PER_ITEM: usize = 32;

/// Decodes a sequence of requests, unless it has more values than any transaction with `items_max`
/// conditions and operations needs (ETCD-13).
pub(crate) fn decode<M: DeserializeOwned>(body: &[u8], items_max: usize) -> Result<Vec<M>, Status> {
    let values_max = items_max.saturating_mul(VALUES_PER_ITEM);
    if body.len() > values_max && count_values(body) > values_max {
        return Err(EtcdError::RequestTooLarge.into_status());
    }
    serde_json::Deserializer::from_slice(body)
        .into_iter::<Value>()
        .map(|value| serde_json::from_value(with_schema_names(value?)))
        .collect::<Result<_, _>>()
        .map_err(|why| Status::invalid_argument(why.to_string()))
}

/// Counts the places in objects and lists at which a value can begin.
fn count_values(body: &[u8]) -> usize {
    let mut count = 0;
    let mut is_in_string = false;
    let mut bytes = body.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' | b'[' | b',' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Turns names of fields from camelCase into those of the schema; `ID` and `TTL` stay. Leaves out
/// fields that are `null`, which means not set.
fn with_schema_names(value: Value) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (schema_name(name), with_schema_names(value)))
            .collect(),
        Value::Array(items) => items.into_iter().map(with_schema_names).collect(),
        other => other,
    }
}

fn schema_name(name: String) -> String {
    if let None | Some(0) = name.find(|letter: char| letter.is_ascii_uppercase()) {
        return name;
    }

    let mut schema = String::with_capacity(name.len() + 4);
    let mut follows_capital = false;
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !follows_capital {
            schema.push('_');
        }
        follows_capital = letter.is_ascii_uppercase();
        schema.push(letter.to_ascii_lowercase());
    }
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{
        AlarmRequest, Compare, Member, Operand, Operation, RangeRequest, RangeResponse,
        ResponseHeader, TxnRequest,
    };

    fn read<T: DeserializeOwned>(text: &str) -> T {
        decode(text.as_bytes(), 9).unwrap().remove(0)
    }

    /// ETCD-13.
    #[test]
    fn values_are_counted_outside_of_strings_before_they_are_decoded() {
        let is_read = |count| {
            let body = r#"{"note":"\",[{\\","list":[1,2]}"#.repeat(count);
            decode::<RangeRequest>(body.as_bytes(), 1).is_ok()
        };
        assert!(is_read(VALUES_PER_ITEM / 4));
        assert!(!is_read(VALUES_PER_ITEM / 4 + 1));
    }

    #[test]
    fn of_several_operands_a_condition_keeps_the_one_that_is_compared() {
        let compare: Compare =
            read(r#"{"target":"MOD","mod_revision":2,"value":"YQ==","lease":7}"#);
        assert_eq!(compare.operand, Some(Operand::ModRevision(2)));
    }

    #[test]
    fn names_with_capitals_are_those_of_etcd() {
        let member = Member {
            id: 1,
            client_urls: vec!["a".to_owned()],
            ..Member::default()
        };
        let text = serde_json::to_string(&member).unwrap();
        assert_eq!(text, r#"{"ID":"1","clientURLs":["a"]}"#);
        assert_eq!(read::<AlarmRequest>(r#"{"memberID":"7"}"#).member_id, 7);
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
        assert_eq!(txn.compare[0].operand, Some(Operand::CreateRevision(3)));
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
            let error = decode::<TxnRequest>(text.as_bytes(), 9).unwrap_err();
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
