//! Checks of requests before anything is read or written, as etcd does them.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use crate::keys::error::EtcdError;
use crate::keys::keyspace::{KeyRange, Keyspace};
use crate::keys::limits::items_max;
use crate::keys::messages::{
    DeleteRangeRequest, Operation, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget,
    TxnRequest,
};

/// Keys that begin with this are steps of a transaction, and are never stored (TXN-4).
pub const STEP_PREFIX: &str = "milonga:";

/// True if `key` begins with [`STEP_PREFIX`].
pub fn is_step(key: &[u8]) -> bool {
    key.starts_with(STEP_PREFIX.as_bytes())
}

/// False while the keyspace has stored keys that begin with [`STEP_PREFIX`], from release 0.3 or
/// from an import. Until the last is deleted, such keys are ordinary ones, unless they send
/// a record or name an offset.
pub fn has_steps(keyspace: &Keyspace) -> bool {
    let steps = KeyRange::new(&STEP_PREFIX.into(), &"milonga;".into());
    keyspace.by_creation(&steps).next().is_none()
}

/// Checks that a key may be stored by a writer that has no steps.
pub(crate) fn storable(key: &[u8]) -> Result<(), EtcdError> {
    if is_step(key) {
        return Err(EtcdError::InvalidStep(format!(
            "keys that begin with `{STEP_PREFIX}` are reserved; choose another"
        )));
    }
    Ok(())
}

/// Checks a `Range` request.
///
/// # Errors
/// [`EtcdError::EmptyKey`] or [`EtcdError::InvalidSortOption`].
pub fn range(request: &RangeRequest) -> Result<(), EtcdError> {
    has_key(&request.key)?;
    SortOrder::try_from(request.sort_order).or(Err(EtcdError::InvalidSortOption))?;
    SortTarget::try_from(request.sort_target).or(Err(EtcdError::InvalidSortOption))?;
    Ok(())
}

/// Checks a `RangeStream` request. Unlike etcd, it also refuses a sort target without an order,
/// which sorts a `Range`.
///
/// # Errors
/// [`EtcdError::SortedRangeStream`], [`EtcdError::FilteredRangeStream`], and those of [`range`].
pub fn range_stream(request: &RangeRequest) -> Result<(), EtcdError> {
    range(request)?;
    if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
        return Err(EtcdError::SortedRangeStream);
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters != [0; 4] {
        return Err(EtcdError::FilteredRangeStream);
    }
    Ok(())
}

/// Checks a `Put` request.
///
/// # Errors
/// [`EtcdError::EmptyKey`], [`EtcdError::ValueProvided`] or [`EtcdError::LeaseProvided`].
pub fn put(request: &PutRequest) -> Result<(), EtcdError> {
    has_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    Ok(())
}

/// Checks a `DeleteRange` request.
///
/// # Errors
/// [`EtcdError::EmptyKey`].
pub fn delete(request: &DeleteRangeRequest) -> Result<(), EtcdError> {
    has_key(&request.key)
}

/// Checks both branches of a transaction, and all nested ones.
///
/// # Errors
/// [`EtcdError::TooManyOperations`], [`EtcdError::DuplicateKey`], or the error of a condition or an
/// operation.
pub fn txn(request: &TxnRequest, operations_max: usize) -> Result<(), EtcdError> {
    shape(request, operations_max)?;
    distinct_writes(request)
}

/// The part of [`txn`] that also applies to steps.
pub(crate) fn shape(request: &TxnRequest, operations_max: usize) -> Result<(), EtcdError> {
    operations(request, operations_max)?;
    if count_nested(request) > items_max(operations_max) {
        return Err(EtcdError::TooManyOperations);
    }
    Ok(())
}

/// The rest of [`txn`].
pub(crate) fn distinct_writes(request: &TxnRequest) -> Result<(), EtcdError> {
    writes(&request.success)?;
    writes(&request.failure)?;
    Ok(())
}

fn count_nested(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let counts = operations.map(|operation| match &operation.request {
        Some(Operation::Txn(nested)) => 1 + count_nested(nested),
        Some(_) | None => 1,
    });
    request.compare.len() + counts.sum::<usize>()
}

/// Adds the ranges of more than one key that a transaction names, in any branch.
pub fn collect_ranges(request: &TxnRequest, into: &mut Vec<KeyRange>) {
    let range = |key, end: &Bytes| (!end.is_empty()).then(|| KeyRange::new(key, end));
    let compared = request.compare.iter();
    into.extend(compared.filter_map(|it| range(&it.key, &it.range_end)));
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Operation::Range(it)) => into.extend(range(&it.key, &it.range_end)),
            Some(Operation::DeleteRange(it)) => into.extend(range(&it.key, &it.range_end)),
            Some(Operation::Txn(nested)) => collect_ranges(nested, into),
            Some(Operation::Put(_)) | None => {}
        }
    }
}

/// True if no branch of the transaction can change anything.
pub fn is_read_only(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.all(|operation| match &operation.request {
        Some(Operation::Put(_) | Operation::DeleteRange(_)) => false,
        Some(Operation::Txn(nested)) => is_read_only(nested),
        Some(Operation::Range(_)) | None => true,
    })
}

/// True if the transaction has serializable ranges, and no other operations.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure).peekable();
    operations.peek().is_some()
        && operations
            .all(|it| matches!(&it.request, Some(Operation::Range(range)) if range.serializable))
}

fn has_key(key: &Bytes) -> Result<(), EtcdError> {
    (!key.is_empty()).then_some(()).ok_or(EtcdError::EmptyKey)
}

fn operations(request: &TxnRequest, most: usize) -> Result<(), EtcdError> {
    let counts = [
        request.compare.len(),
        request.success.len(),
        request.failure.len(),
    ];
    let count = counts.into_iter().max().unwrap_or_default();
    if count > most {
        return Err(EtcdError::TooManyOperations);
    }

    for compare in &request.compare {
        has_key(&compare.key)?;
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Operation::Range(request)) => range(request)?,
            Some(Operation::Put(request)) => put(request)?,
            Some(Operation::DeleteRange(request)) => delete(request)?,
            Some(Operation::Txn(nested)) => operations(nested, most - count)?,
            None => return Err(EtcdError::EmptyKey),
        }
    }
    Ok(())
}

/// Keys that operations put, and ranges that they delete.
type Writes = (BTreeSet<Bytes>, Vec<KeyRange>);

/// Refuses operations of which several may change one key, since their order would not show.
/// Unlike etcd, also if a range without an end is deleted.
fn writes(operations: &[RequestOp]) -> Result<Writes, EtcdError> {
    let mut all = Writes::default();
    for operation in operations {
        let (puts, deletes) = match &operation.request {
            Some(Operation::Put(put)) => (BTreeSet::from([put.key.clone()]), vec![]),
            Some(Operation::DeleteRange(delete)) => {
                let range = KeyRange::new(&delete.key, &delete.range_end);
                (BTreeSet::new(), vec![range])
            }
            Some(Operation::Txn(nested)) => {
                // Only one of the branches runs.
                let mut some = writes(&nested.success)?;
                let other = writes(&nested.failure)?;
                some.0.extend(other.0);
                some.1.extend(other.1);
                some
            }
            Some(Operation::Range(_)) | None => continue,
        };

        let meet = |puts: &BTreeSet<Bytes>, deletes: &[KeyRange]| {
            puts.iter()
                .any(|key| deletes.iter().any(|range| range.contains(key)))
        };
        if !puts.is_disjoint(&all.0) || meet(&puts, &all.1) || meet(&all.0, &deletes) {
            return Err(EtcdError::DuplicateKey);
        }

        all.0.extend(puts);
        all.1.extend(deletes);
    }
    Ok(all)
}

/// Checks the encoded size of a request.
///
/// # Errors
/// [`EtcdError::RequestTooLarge`] beyond `bytes_max`.
pub fn size(request: &impl Message, bytes_max: usize) -> Result<(), EtcdError> {
    if request.encoded_len() > bytes_max {
        return Err(EtcdError::RequestTooLarge);
    }
    Ok(())
}
