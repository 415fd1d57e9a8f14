//! Requests in protobuf. Pure.
//!
//! A decoded operation is much larger than its encoding can be, so the operations of a transaction
//! are counted first (ETCD-13). No other request has such a list: the generator checks that.

use std::any::TypeId;

use bytes::Bytes;
use milonga_store::keys::error::EtcdError;
use prost::Message;
use tonic::Status;

use super::TxnRequest;
use crate::protocol::error::GrpcError;

/// Numbers of the fields of `TxnRequest`, and of the nested transaction in `RequestOp`.
const COMPARE: usize = 1;
const SUCCESS: usize = 2;
const FAILURE: usize = 3;
const NESTED_TXN: usize = 4;
/// Bytes of the shortest field: its number and its length.
const FIELD_BYTES_MIN: usize = 2;
/// Levels of transactions that are counted. prost decodes fewer.
const DEPTH_MAX: usize = 64;

/// Decodes a request, unless it has more than `items_max` conditions and operations.
pub(crate) fn decode<M: Message + Default + 'static>(
    message: Bytes,
    items_max: usize,
) -> Result<M, Status> {
    let may_exceed = TypeId::of::<M>() == TypeId::of::<TxnRequest>()
        && message.len() / FIELD_BYTES_MIN > items_max;
    if may_exceed {
        let items = count_items(&message, DEPTH_MAX).ok_or_else(|| {
            Status::internal("the transaction is malformed, or nested too deeply")
        })?;
        if items > items_max {
            return Err(EtcdError::TooManyOperations.into_status());
        }
    }
    M::decode(message).map_err(|why| Status::internal(why.to_string()))
}

/// Counts the conditions and operations of an encoded transaction, and of all nested ones.
fn count_items(mut txn: &[u8], depth_left: usize) -> Option<usize> {
    let depth_left = depth_left.checked_sub(1)?;
    let mut items = 0;
    while !txn.is_empty() {
        match take_field(&mut txn)? {
            (COMPARE, _) => items += 1,
            (SUCCESS | FAILURE, mut operation) => {
                items += 1;
                while !operation.is_empty() {
                    if let (NESTED_TXN, nested) = take_field(&mut operation)? {
                        items += count_items(nested, depth_left)?;
                    }
                }
            }
            _ => {}
        }
    }
    Some(items)
}

/// Takes the next field: its number, and its content unless that is a varint.
fn take_field<'a>(message: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    const VARINT: usize = 0;
    const FIXED_64: usize = 1;
    const WITH_LENGTH: usize = 2;
    const FIXED_32: usize = 5;
    let mut take_varint = || prost::decode_length_delimiter(&mut *message).ok();
    let key = take_varint()?;
    let length = match key & 0b111 {
        VARINT => take_varint().map(|_| 0)?,
        FIXED_64 => 8,
        WITH_LENGTH => take_varint()?,
        FIXED_32 => 4,
        _ => return None,
    };
    Some((key >> 3, message.split_off(..length)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Compare, Operation, RequestOp};

    /// ETCD-13.
    #[test]
    fn items_are_counted_in_all_lists_and_levels_before_they_are_decoded() {
        let mut txn = TxnRequest {
            compare: vec![Compare::default(); 2],
            success: vec![RequestOp::default(); 3],
            failure: vec![],
        };
        let request = Some(Operation::Txn(txn.clone()));
        txn.failure.push(RequestOp { request });
        // Field 9 of a newer client, in each of protobuf's forms.
        let unknown = b"\x48\x81\x01\x49eight...\x4a\x01a\x4dfour";
        let encoded = Bytes::from([unknown, &txn.encode_to_vec()[..]].concat());

        let refused = decode::<TxnRequest>(encoded.clone(), 10).unwrap_err();

        assert_eq!(refused.message(), EtcdError::TooManyOperations.to_string());
        assert_eq!(decode::<TxnRequest>(encoded, 11).unwrap(), txn);
    }
}
