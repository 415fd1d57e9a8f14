//! The objects below one prefix of any `ObjectStore`.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use milonga_admin::backup::{BackupStore, Creation, OBJECT_BYTES_MAX, StoreError, StoreFuture};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};

pub(crate) struct PrefixedObjects {
    pub(crate) store: Box<dyn ObjectStore>,
    pub(crate) prefix: Path,
    /// Turns an error into a message for the operator.
    pub(crate) explain: Box<dyn Fn(Error) -> StoreError + Send + Sync>,
}

impl PrefixedObjects {
    fn path(&self, name: &str) -> Path {
        self.prefix
            .parts()
            .chain(Path::from(name).parts())
            .collect()
    }
}

impl BackupStore for PrefixedObjects {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        Box::pin(async move {
            match self
                .store
                .put_opts(&self.path(name), bytes.into(), PutMode::Create.into())
                .await
            {
                Ok(_) => Ok(Creation::Created),
                Err(Error::AlreadyExists { .. }) => Ok(Creation::Exists),
                Err(error) => Err((self.explain)(error)),
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            match self.store.get(&self.path(name)).await {
                Ok(found) if found.meta.size > OBJECT_BYTES_MAX => Err(StoreError::Refused(
                    format!("`{name}` is too large for an object of a backup; move it away"),
                )),
                Ok(found) => found.bytes().await.map(Some).map_err(&self.explain),
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err((self.explain)(error)),
            }
        })
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            if range.is_empty() {
                return Ok(None);
            }

            let path = self.path(name);
            match self.store.get_range(&path, range.clone()).await {
                Ok(found) => Ok((found.len() as u64 == range.end - range.start).then_some(found)),
                Err(Error::NotFound { .. }) => Ok(None),
                // A range beyond the end has no error of its own.
                Err(error) => match self.store.head(&path).await {
                    Ok(found) if found.size < range.end => Ok(None),
                    Ok(_) | Err(_) => Err((self.explain)(error)),
                },
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        Box::pin(async move {
            let parent = self.path(folder);
            let listed = self
                .store
                .list_with_delimiter(Some(&parent))
                .await
                .map_err(&self.explain)?;

            let objects = listed.objects.into_iter().map(|it| (it.location, it.size));
            let all = objects.chain(listed.common_prefixes.into_iter().map(|it| (it, 0)));
            // Consoles create a folder as an empty object of its name.
            let names = all
                .filter(|(path, _)| *path != parent)
                .filter_map(|(path, size)| {
                    Some((
                        path.prefix_match(&self.prefix)?.collect::<Path>().into(),
                        size,
                    ))
                });
            Ok(names.collect())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            match self.store.delete(&self.path(name)).await {
                Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
                Err(error) => Err((self.explain)(error)),
            }
        })
    }
}

/// The innermost cause of `error`.
pub(crate) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
