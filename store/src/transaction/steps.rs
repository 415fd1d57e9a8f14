//! The keys below `milonga:`, by which clients of etcd send records and commit offsets. Pure.
//!
//! ```text
//! milonga:send/TOPIC[?OPTIONS][/KEY]     partition=N & time=MS & null & header.NAME=VALUE
//! milonga:offset/TOPIC/PARTITION/GROUP
//! ```
//! In options, `%2F` stands for `/` as in a URL. The name of a topic has neither `?` nor `/`.

use bytes::Bytes;

use super::branches::{BranchCondition, BranchStep, SendStep, StoreTransaction};
use super::error::{StoreError, shown};
use crate::keys::check::{self, is_step};
use crate::keys::error::EtcdError;
use crate::keys::keyspace::Keyspace;
use crate::keys::limits::RequestLimits;
use crate::keys::messages::{
    Compare, CompareTarget, KeyValue, Operand, Operation, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use crate::topics::catalog::GroupPartition;
use crate::topics::records::batch::TopicRecord;

const SEND: &str = "milonga:send/";
const OFFSET: &str = "milonga:offset/";

/// True if any branch has a step, or another reserved key, so that the request needs [`decode`].
pub fn names_step(request: &TxnRequest) -> bool {
    names_key(request, &is_step)
}

/// True if any branch sends a record, or uses an offset that no stored key hides. Even a keyspace
/// with keys below `milonga:` does not take such a request for one on stored keys.
pub fn names_send_or_offset(request: &TxnRequest, keyspace: &Keyspace) -> bool {
    names_key(request, &|key| {
        key.starts_with(SEND.as_bytes())
            || key.starts_with(OFFSET.as_bytes()) && keyspace.created(key).is_none()
    })
}

fn names_key(request: &TxnRequest, is_wanted: &impl Fn(&[u8]) -> bool) -> bool {
    let mut compares = request.compare.iter();
    let mut operations = request.success.iter().chain(&request.failure);
    compares.any(|compare| compare.range_end.is_empty() && is_wanted(&compare.key))
        || operations.any(|operation| match &operation.request {
            Some(Operation::Put(put)) => is_wanted(&put.key),
            Some(Operation::Range(range)) => {
                names_offset(&range.key, &range.range_end) && is_wanted(&range.key)
            }
            Some(Operation::DeleteRange(delete)) => {
                names_offset(&delete.key, &delete.range_end) && is_wanted(&delete.key)
            }
            Some(Operation::Txn(nested)) => names_key(nested, is_wanted),
            None => false,
        })
}

/// True if a range is the one key of an offset. Wider ranges never have steps (TXN-4).
pub fn names_offset(key: &[u8], range_end: &[u8]) -> bool {
    range_end.is_empty() && key.starts_with(OFFSET.as_bytes())
}

/// Checks a request of etcd's API, and finds its steps.
///
/// # Errors
/// [`StoreError::Invalid`] names a malformed step. [`StoreError::Keys`] has etcd's own refusals.
pub fn decode(request: TxnRequest, limits: RequestLimits) -> Result<StoreTransaction, StoreError> {
    check::size(&request, limits.bytes_max)?;
    check::shape(&request, limits.operations_max)?;

    let transaction = decode_branches(request)?;
    check::distinct_writes(&transaction.key_request())?;
    Ok(transaction)
}

/// The key that stands for a committed offset. Its version and its revision follow the offset, so
/// that a client may compare whichever it has read.
pub(super) fn offset_as_key(name: &GroupPartition, offset: i64) -> KeyValue {
    let version = offset.saturating_add(1).max(1);
    KeyValue {
        key: format!("{OFFSET}{}/{}/{}", name.topic, name.partition, name.group).into(),
        value: offset.to_string().into(),
        create_revision: 1,
        mod_revision: version,
        version,
        lease: 0,
    }
}

fn decode_branches(request: TxnRequest) -> Result<StoreTransaction, StoreError> {
    let branch = |all: Vec<RequestOp>| all.into_iter().map(decode_step).collect::<Result<_, _>>();
    Ok(StoreTransaction {
        conditions: request
            .compare
            .into_iter()
            .map(decode_condition)
            .collect::<Result<_, _>>()?,
        then: branch(request.success)?,
        otherwise: branch(request.failure)?,
        once: None,
    })
}

pub(super) fn decode_condition(compare: Compare) -> Result<BranchCondition, StoreError> {
    // etcd's STM compares each key that it puts. That of a send never exists.
    if !compare.range_end.is_empty()
        || !is_step(&compare.key)
        || compare.key.starts_with(SEND.as_bytes())
    {
        return Ok(BranchCondition::Key(compare));
    }

    let name = offset_name(&compare.key)?;
    let number = match (compare.target(), &compare.operand) {
        (CompareTarget::Value, Some(Operand::Value(value))) => decimal(value),
        (CompareTarget::Value, _) => None,
        (CompareTarget::Version, Some(Operand::Version(number)))
        | (CompareTarget::Create, Some(Operand::CreateRevision(number)))
        | (CompareTarget::Mod, Some(Operand::ModRevision(number)))
        | (CompareTarget::Lease, Some(Operand::Lease(number))) => Some(*number),
        _ => Some(0),
    };
    let number = number.ok_or_else(|| {
        malformed(
            &compare.key,
            "its value must be compared with a decimal number",
        )
    })?;
    Ok(BranchCondition::Offset(
        name,
        compare.target(),
        compare.result(),
        number,
    ))
}

pub(super) fn decode_step(operation: RequestOp) -> Result<BranchStep, StoreError> {
    match operation.request.ok_or(EtcdError::EmptyKey)? {
        Operation::Txn(nested) => decode_branches(nested).map(BranchStep::Nested),
        Operation::Put(put) if is_step(&put.key) => decode_put(&put),
        Operation::Range(range) if names_offset(&range.key, &range.range_end) => decode_get(range),
        Operation::DeleteRange(it) if names_offset(&it.key, &it.range_end) => Err(malformed(
            &it.key,
            "only a Kafka client can delete an offset",
        )),
        on_keys => Ok(BranchStep::Key(on_keys.into())),
    }
}

fn decode_get(range: RangeRequest) -> Result<BranchStep, StoreError> {
    if range.revision > 0 {
        return Err(malformed(
            &range.key,
            "offsets have no history; omit the revision",
        ));
    }
    Ok(BranchStep::ReadOffset(offset_name(&range.key)?, range))
}

fn decode_put(put: &PutRequest) -> Result<BranchStep, StoreError> {
    if put.lease != 0 || put.ignore_lease || put.ignore_value {
        return Err(malformed(
            &put.key,
            "a step has no lease, and no value to keep",
        ));
    }
    if put.key.starts_with(SEND.as_bytes()) {
        let send = decode_send(&put.key.slice(SEND.len()..), put.value.clone());
        return send
            .map(BranchStep::Send)
            .map_err(|why| malformed(&put.key, why));
    }

    Ok(BranchStep::Commit {
        name: offset_name(&put.key)?,
        offset: decimal(&put.value)
            .ok_or_else(|| malformed(&put.key, "its value must be a decimal number"))?,
        prev_kv: put.prev_kv,
    })
}

fn decode_send(path: &Bytes, value: Bytes) -> Result<SendStep, &'static str> {
    let (target, key) = split_at(path, b'/');
    let (topic, options) = split_at(target, b'?');
    let topic = str::from_utf8(topic).ok().filter(|it| !it.is_empty());
    let is_empty = value.is_empty();
    let mut send = SendStep {
        topic: topic.ok_or("expected `milonga:send/TOPIC/KEY`")?.to_owned(),
        partition: None,
        record: TopicRecord {
            key: key.map(|it| path.slice_ref(it)),
            value: Some(value),
            ..TopicRecord::default()
        },
    };

    for option in options
        .unwrap_or_default()
        .split(|byte| *byte == b'&')
        .filter(|it| !it.is_empty())
    {
        let (name, value) = split_at(option, b'=');
        let name =
            String::from_utf8(unescape(name)).or(Err("the name of an option must be UTF-8"))?;
        let value = unescape(value.unwrap_or_default());
        match (name.as_str(), name.strip_prefix("header.")) {
            (_, Some(header)) => send.record.headers.push((header.to_owned(), value.into())),
            ("partition", _) => {
                send.partition = Some(decimal(&value).ok_or("`partition` must be a number")?);
            }
            ("time", _) => {
                send.record.time_ms =
                    decimal(&value).ok_or("`time` must be milliseconds since 1970")?;
            }
            ("null", _) if is_empty && value.is_empty() => send.record.value = None,
            ("null", _) => {
                return Err("`null` stands alone, and the value of the put must be empty");
            }
            _ => {
                return Err(
                    "the options are `partition=N`, `time=MS`, `null` and `header.NAME=VALUE`",
                );
            }
        }
    }
    Ok(send)
}

fn offset_name(key: &[u8]) -> Result<GroupPartition, StoreError> {
    let parse = || {
        let (topic, rest) = str::from_utf8(key)
            .ok()?
            .strip_prefix(OFFSET)?
            .split_once('/')?;
        let (partition, group) = rest.split_once('/')?;
        Some(GroupPartition::new(group, topic, partition.parse().ok()?))
    };
    parse().ok_or_else(|| {
        malformed(
            key,
            "expected `milonga:send/TOPIC/KEY` or `milonga:offset/TOPIC/PARTITION/GROUP`",
        )
    })
}

/// The bytes before the first `separator`, and those after it if there is one.
fn split_at(bytes: &[u8], separator: u8) -> (&[u8], Option<&[u8]>) {
    let mut parts = bytes.splitn(2, |byte| *byte == separator);
    (parts.next().unwrap_or_default(), parts.next())
}

fn unescape(text: &[u8]) -> Vec<u8> {
    percent_encoding::percent_decode(text).collect()
}

fn decimal<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.trim_ascii().parse().ok()
}

fn malformed(key: &[u8], why: &str) -> StoreError {
    StoreError::Invalid(format!("the step `{}` is malformed: {why}", shown(key)))
}
