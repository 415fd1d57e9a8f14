//! Reads and writes of single keys, for programs without a front end.

use bytes::Bytes;
use milonga_objects::{DecideError, Objects, OpenError, PlayError, View};

use crate::keys::check;
use crate::keys::error::EtcdError;
use crate::keys::keyspace::{Keyspace, KeyspaceUpdate};
use crate::keys::limits::REQUEST_BYTES_MAX;
use crate::keys::loss::check_whole;
use crate::keys::messages::{
    DeleteRangeRequest, KeyValue, Operation, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::topics::namespace_admin;
use crate::transaction::steps::names_offset;

/// The keys that etcd's clients see. All calls are linearizable with theirs.
///
/// The first call loads the whole keyspace into this process. Its history grows until an etcd
/// client or a front end compacts it.
#[derive(Clone)]
pub struct KeyClient {
    view: View<Keyspace>,
}

/// The reason why a key was not read, or is not known to have changed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Definite: the key is empty or reserved, the request exceeds 1.5 MiB, an import runs, or the
    /// log has lost positions and no admin has accepted that.
    #[error(transparent)]
    Refused(#[from] EtcdError),
    /// The keyspace could not be read.
    #[error(transparent)]
    Read(#[from] PlayError),
    /// The log has failed. [`DecideError`] says if the change may still have taken place.
    #[error(transparent)]
    Write(#[from] DecideError),
}

impl KeyClient {
    /// Opens the keyspace `name`, and creates it if there is none.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(objects: &Objects, name: &str) -> Result<Self, OpenError> {
        // To decide a transaction whose writer has died.
        namespace_admin::register(objects);
        Ok(Self {
            view: objects.open(name).await?,
        })
    }

    /// Returns the value of `key` with its revisions; `None` if the key does not exist.
    ///
    /// # Errors
    /// [`KeyError`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, KeyError> {
        let request = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        check::range(&request)?;
        check_no_offset(&request.key)?;

        let read = |keyspace: &Keyspace| keyspace.range(&request);
        let mut found = self.view.read(read).await??;
        check_whole::<KeyError>(&self.view).await?;
        Ok(found.kvs.pop())
    }

    /// Sets `key` to `value`, without a lease. Returns the new revision.
    ///
    /// # Errors
    /// [`KeyError`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<i64, KeyError> {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        check::put(&request)?;
        check::storable(&request.key)?;
        self.change(Operation::Put(request)).await
    }

    /// Deletes `key`. Returns the revision afterwards, which rises only if the key existed.
    ///
    /// # Errors
    /// [`KeyError`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<i64, KeyError> {
        let request = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        check::delete(&request)?;
        check_no_offset(&request.key)?;
        self.change(Operation::DeleteRange(request)).await
    }

    async fn change(&self, operation: Operation) -> Result<i64, KeyError> {
        let request = TxnRequest {
            success: vec![RequestOp {
                request: Some(operation),
            }],
            ..TxnRequest::default()
        };
        check::size(&request, REQUEST_BYTES_MAX)?;

        check_whole::<KeyError>(&self.view).await?;
        let (_, outcome) = self.view.update(&KeyspaceUpdate::Txn(request)).await?;
        outcome.result?;
        Ok(outcome.revision)
    }
}

/// An offset is no stored key, so it would seem to be absent.
fn check_no_offset(key: &[u8]) -> Result<(), EtcdError> {
    if names_offset(key, &[]) {
        let why = "this key stands for an offset; read it with `StoreTransaction::get`";
        return Err(EtcdError::InvalidStep(why.to_owned()));
    }
    Ok(())
}
