//! The objects below one prefix in a bucket of any maker.
//!
//! Its client repeats no request, and has no limit on the time of one: `SharedStore` does both.

use std::ops::Range;

use bytes::Bytes;
use futures_util::TryStreamExt;
use milonga_archive::backup::{
    BackupStore, CallProgress, Creation, ListingPage, OBJECT_BYTES_MAX, PageStart, StoreError,
    StoreFuture,
};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, GetOptions, GetResult, ObjectStore, ObjectStoreExt, PutMode};

use crate::errors::{ServerAnswer, StoreServer};

pub(crate) struct BucketStore<C> {
    pub(crate) client: C,
    pub(crate) prefix: Path,
    pub(crate) server: StoreServer,
}

impl<C: ObjectStore + PaginatedListStore> BucketStore<C> {
    fn path(&self, name: &str) -> Path {
        path_below(&self.prefix, name)
    }

    async fn read(&self, name: &str, options: GetOptions) -> Result<Option<Bytes>, StoreError> {
        let path = self.path(name);
        let read = async {
            let found = self.client.get_opts(&path, options).await?;
            if found.meta.size > OBJECT_BYTES_MAX {
                return Ok(Err(too_large(name)));
            }
            download(found).await.map(Ok)
        };

        let error = match read.await {
            Ok(bytes) => return bytes.map(Some),
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) => error,
        };
        let answer = ServerAnswer::of(&error);
        if answer.is_beyond_end() || answer.is_denial() && self.is_unlisted(&path).await? {
            return Ok(None);
        }
        Err(self.server.explain(&answer, name))
    }

    /// Some servers, such as Ceph, deny the read of a missing object to a client that may list only
    /// its prefix. A listing tells that from the lack of a right.
    async fn is_unlisted(&self, path: &Path) -> Result<bool, StoreError> {
        let options = PaginatedListOptions::default();
        let listed = self.client.list_paginated(Some(path.as_ref()), options);
        let listed = listed.await.map_err(|error| self.failure(&error, ""))?;

        let mut found = listed.result.objects.iter();
        Ok(listed.page_token.is_none() && found.all(|object| object.location != *path))
    }

    fn failure(&self, error: &Error, name: &str) -> StoreError {
        self.server.explain(&ServerAnswer::of(error), name)
    }
}

impl<C: ObjectStore + PaginatedListStore> BackupStore for BucketStore<C> {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        Box::pin(async move {
            let (path, mode) = (self.path(name), PutMode::Create.into());
            match self.client.put_opts(&path, bytes.into(), mode).await {
                Ok(_) => Ok(Creation::Created),
                Err(error @ Error::AlreadyExists { .. })
                    if !ServerAnswer::of(&error).is_other_conflict() =>
                {
                    Ok(Creation::Exists)
                }
                Err(error) => Err(self.failure(&error, name)),
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(self.read(name, GetOptions::new()))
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

            let wanted = range.end - range.start;
            let found = self.read(name, GetOptions::new().with_range(Some(range)));
            Ok(found.await?.filter(|bytes| bytes.len() as u64 == wanted))
        })
    }

    fn list_page<'a>(&'a self, folder: &'a str, start: PageStart) -> StoreFuture<'a, ListingPage> {
        Box::pin(async move {
            let parent = self.path(folder);
            let mut options = PaginatedListOptions {
                delimiter: Some("/".into()),
                ..PaginatedListOptions::default()
            };
            match start {
                PageStart::After(name) if name.is_empty() => {}
                PageStart::After(name) => options.offset = Some(self.path(&name).into()),
                PageStart::Token(token) => options.page_token = Some(token),
            }

            let prefix = (!parent.is_root()).then(|| format!("{parent}/"));
            let listed = self.client.list_paginated(prefix.as_deref(), options);
            let listed = listed.await.map_err(|error| self.failure(&error, ""))?;

            let objects = listed.result.objects.into_iter();
            let folders = listed.result.common_prefixes.into_iter();
            let all = objects
                .map(|object| (object.location, object.size))
                .chain(folders.map(|folder| (folder, 0)));
            // Consoles create a folder as an empty object of its name.
            let objects = all
                .filter(|(path, _)| *path != parent)
                .filter_map(|(path, size)| {
                    let name: Path = path.prefix_match(&self.prefix)?.collect();
                    Some((name.into(), size))
                });
            Ok(ListingPage {
                objects: objects.collect(),
                next: listed.page_token.filter(|token| !token.is_empty()),
            })
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            match self.client.delete(&self.path(name)).await {
                Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(self.failure(&error, name)),
            }
        })
    }
}

async fn download(found: GetResult) -> Result<Bytes, Error> {
    let progress = CallProgress::current();
    progress.note();

    let mut bytes = Vec::with_capacity((found.range.end - found.range.start) as usize);
    let mut parts = found.into_stream();
    while let Some(part) = parts.try_next().await? {
        bytes.extend_from_slice(&part);
        progress.note();
    }
    Ok(bytes.into())
}

pub(crate) fn path_below(prefix: &Path, name: &str) -> Path {
    prefix.parts().chain(Path::from(name).parts()).collect()
}

pub(crate) fn too_large(name: &str) -> StoreError {
    StoreError::Refused(format!(
        "`{name}` is too large for an object of a backup; move it away"
    ))
}
