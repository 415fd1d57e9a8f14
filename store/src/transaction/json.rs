//! Transactions and their outcomes in JSON, for `milonga txn` and `POST /v1/txn`. Pure.
//!
//! `docs/transactions.md` describes the format. Unknown fields are refused, since an ignored
//! condition would do harm.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::branches::StoreTransaction;
use super::error::{StoreError, shown};
use super::outcome::StoreOutcome;
use crate::keys::messages::{KeyValue, Operation, PutRequest};
use crate::topics::catalog::GroupPartition;
use crate::topics::records::batch::TopicRecord;

/// Bytes of the largest text. The largest transaction fits, in base64.
pub const TEXT_BYTES_MAX: usize = 5 << 19;

/// The encoding of bytes that are not text.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ByteEncoding {
    /// With the standard alphabet and padding.
    Base64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonTransaction {
    #[serde(default, rename = "if")]
    conditions: Vec<JsonCondition>,
    #[serde(default)]
    then: Vec<JsonStep>,
    #[serde(default, rename = "else")]
    otherwise: Vec<JsonStep>,
    idempotency_key: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionFields {
    key: Option<String>,
    key_encoding: Option<ByteEncoding>,
    value: Option<String>,
    encoding: Option<ByteEncoding>,
    revision: Option<i64>,
    group: Option<String>,
    topic: Option<String>,
    partition: Option<i32>,
    offset: Option<i64>,
    #[serde(default)]
    absent: bool,
    #[serde(default)]
    exists: bool,
}

/// A condition that was checked as it was read, so that its error has a line and a column.
#[derive(Deserialize)]
#[serde(try_from = "ConditionFields")]
enum JsonCondition {
    Revision(Bytes, i64),
    Exists(Bytes),
    Value(Bytes, Bytes),
    Offset(GroupPartition, Option<i64>),
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum JsonStep {
    Put {
        key: String,
        key_encoding: Option<ByteEncoding>,
        value: String,
        encoding: Option<ByteEncoding>,
        #[serde(default)]
        lease: i64,
    },
    Delete {
        key: String,
        key_encoding: Option<ByteEncoding>,
    },
    Get {
        key: String,
        key_encoding: Option<ByteEncoding>,
    },
    Send(JsonRecord),
    Commit {
        group: String,
        topic: String,
        partition: i32,
        offset: i64,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord {
    topic: String,
    partition: Option<i32>,
    key: Option<String>,
    key_encoding: Option<ByteEncoding>,
    /// It must be given, so that no tombstone is sent by mistake.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    encoding: Option<ByteEncoding>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(default)]
    time_ms: i64,
}

/// Decodes a transaction of `user`, who is empty without a login. `given_key` is an idempotency key
/// from a flag or a header.
///
/// # Errors
/// [`StoreError::Invalid`].
pub fn decode(
    text: &[u8],
    user: &str,
    given_key: Option<&[u8]>,
) -> Result<StoreTransaction, StoreError> {
    decode_text(text, user, given_key)
        .map_err(|why| StoreError::Invalid(format!("the transaction is malformed: {why}")))
}

/// Encodes the outcome of a transaction.
pub fn encode(outcome: &StoreOutcome) -> Value {
    json!({
        "succeeded": outcome.succeeded,
        "revision": outcome.revision,
        "position": outcome.position,
        "repeated": outcome.is_repeated,
        "records": outcome.records,
        "keys": outcome.keys().map(|all| all.into_iter().map(encode_key).collect::<Vec<_>>()),
    })
}

/// Returns text as it is, and other bytes in base64.
pub fn encode_bytes(bytes: &[u8]) -> (String, Option<ByteEncoding>) {
    match str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), None),
        Err(_) => (STANDARD.encode(bytes), Some(ByteEncoding::Base64)),
    }
}

/// Reverses [`encode_bytes`].
///
/// # Errors
/// A sentence, if the text does not have that encoding.
pub fn decode_bytes(text: &str, encoding: Option<ByteEncoding>) -> Result<Bytes, String> {
    match encoding {
        None => Ok(text.to_owned().into()),
        Some(ByteEncoding::Base64) => STANDARD
            .decode(text)
            .map(Bytes::from)
            .map_err(|why| format!("`{}` is not base64: {why}", shown(text))),
    }
}

fn decode_text(
    text: &[u8],
    user: &str,
    given_key: Option<&[u8]>,
) -> Result<StoreTransaction, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("it has more than {TEXT_BYTES_MAX} bytes"));
    }
    let asked: JsonTransaction = serde_json::from_slice(text).map_err(|why| why.to_string())?;

    let branch = |steps: Vec<JsonStep>| {
        steps
            .into_iter()
            .try_fold(StoreTransaction::new(), add_step)
    };
    let both = branch(asked.then)?.otherwise(branch(asked.otherwise)?);
    let transaction = asked
        .conditions
        .into_iter()
        .fold(both, |to, condition| match condition {
            JsonCondition::Revision(key, revision) => to.if_revision(key, revision),
            JsonCondition::Exists(key) => to.if_exists(key),
            JsonCondition::Value(key, value) => to.if_value(key, value),
            JsonCondition::Offset(name, offset) => to.if_offset(&name, offset),
        });

    match (
        given_key,
        asked.idempotency_key.as_ref().map(String::as_bytes),
    ) {
        (None, None) => Ok(transaction),
        (Some(one), Some(other)) if one != other => Err("it has two idempotency keys".to_owned()),
        (Some([]), _) | (_, Some([])) => Err("its idempotency key is empty".to_owned()),
        (Some(key), _) | (_, Some(key)) => Ok(transaction.idempotency_key_of(user, key)),
    }
}

impl TryFrom<ConditionFields> for JsonCondition {
    type Error = String;

    fn try_from(fields: ConditionFields) -> Result<Self, String> {
        let key = fields
            .key
            .map(|it| decode_bytes(&it, fields.key_encoding))
            .transpose()?;
        let test = (
            fields.value,
            fields.revision,
            fields.offset,
            fields.absent,
            fields.exists,
        );

        match (key, fields.group, fields.topic, fields.partition) {
            (Some(key), None, None, None) => match test {
                (Some(value), None, None, false, false) => {
                    Ok(Self::Value(key, decode_bytes(&value, fields.encoding)?))
                }
                (None, Some(revision), None, false, false) => Ok(Self::Revision(key, revision)),
                (None, None, None, true, false) => Ok(Self::Revision(key, 0)),
                (None, None, None, false, true) => Ok(Self::Exists(key)),
                _ => Err(
                    "a condition on a key needs one of `value`, `revision`, `absent` and `exists`"
                        .to_owned(),
                ),
            },
            (None, Some(group), Some(topic), Some(partition)) => match test {
                (None, None, offset, absent, false) if absent == offset.is_none() => Ok(
                    Self::Offset(GroupPartition::new(group, topic, partition), offset),
                ),
                _ => Err("a condition on an offset needs either `offset` or `absent`".to_owned()),
            },
            _ => Err(
                "a condition needs either `key`, or `group`, `topic` and `partition`".to_owned(),
            ),
        }
    }
}

fn add_step(to: StoreTransaction, step: JsonStep) -> Result<StoreTransaction, String> {
    Ok(match step {
        JsonStep::Put {
            key,
            key_encoding,
            value,
            encoding,
            lease,
        } => to.on_key(Operation::Put(PutRequest {
            key: decode_bytes(&key, key_encoding)?,
            value: decode_bytes(&value, encoding)?,
            lease,
            ..PutRequest::default()
        })),
        JsonStep::Delete { key, key_encoding } => to.delete(decode_bytes(&key, key_encoding)?),
        JsonStep::Get { key, key_encoding } => to.get(decode_bytes(&key, key_encoding)?),
        JsonStep::Commit {
            group,
            topic,
            partition,
            offset,
        } => to.commit_offset(&GroupPartition::new(group, topic, partition), offset),
        JsonStep::Send(send) => {
            let record = TopicRecord {
                key: send
                    .key
                    .map(|it| decode_bytes(&it, send.key_encoding))
                    .transpose()?,
                value: send
                    .value
                    .map(|it| decode_bytes(&it, send.encoding))
                    .transpose()?,
                headers: send
                    .headers
                    .into_iter()
                    .map(|(name, value)| (name, value.into()))
                    .collect(),
                time_ms: send.time_ms,
            };
            match send.partition {
                Some(partition) => to.send_to(send.topic, partition, record),
                None => to.send(send.topic, record),
            }
        }
    })
}

fn encode_key(found: &KeyValue) -> Value {
    let mut fields = json!({"revision": found.mod_revision});
    for (name, encoding_name, bytes) in [
        ("key", "key_encoding", &found.key),
        ("value", "encoding", &found.value),
    ] {
        let (text, encoding) = encode_bytes(bytes);
        fields[name] = text.into();
        if encoding.is_some() {
            fields[encoding_name] = json!(encoding);
        }
    }
    fields
}
