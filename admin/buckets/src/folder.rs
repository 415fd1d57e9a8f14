//! A folder as a store. Each file is synced, then linked to its name, which fails if that exists.

use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use milonga_admin::backup::{BackupStore, CHUNKS, Creation, HOLDS, INDEX, StoreError, StoreFuture};
use object_store::local::LocalFileSystem;

use crate::objects::{PrefixedObjects, root_cause};

/// The age at which a partly written file is deleted. If its writer lives, only that write fails.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
/// Chunks that are written between two searches for such files.
const CHUNKS_PER_CLEANUP: u64 = 64;

pub(crate) struct FolderStore {
    root: PathBuf,
    objects: PrefixedObjects,
    chunks_written: AtomicU64,
}

impl FolderStore {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let root = std::path::absolute(path)
            .and_then(|it| resolve(&it))
            .map_err(|why| refusal(&why))?;
        let objects = PrefixedObjects {
            store: Box::new(LocalFileSystem::new().with_fsync(true)),
            prefix: object_store::path::Path::from_absolute_path(&root)
                .map_err(|why| refusal(&why))?,
            explain: Box::new(|why| refusal(&why)),
        };
        Ok(Self {
            root,
            objects,
            chunks_written: AtomicU64::new(0),
        })
    }

    /// A FIFO would block a read.
    fn check_regular(&self, name: &str) -> Result<(), StoreError> {
        if fs::metadata(self.root.join(name)).is_ok_and(|it| !it.is_file()) {
            return Err(StoreError::Refused(format!(
                "`{name}` is not a regular file; remove it"
            )));
        }
        Ok(())
    }

    /// Gives the object `name` and its folder to the owner of the root. A restore may run as root,
    /// and its hold must be readable for the service that keeps the archive.
    fn give_to_owner(&self, name: &str) {
        let Ok(root) = fs::metadata(&self.root) else {
            return;
        };
        let object = self.root.join(name);
        for path in object.ancestors().take_while(|it| *it != self.root) {
            if fs::symlink_metadata(path).is_ok_and(|it| it.uid() != root.uid()) {
                // Only root may do that.
                let _ = lchown(path, Some(root.uid()), Some(root.gid()));
            }
        }
    }

    /// Deletes the files `NAME#NUMBER` of killed writers, which listings leave out.
    fn delete_abandoned(&self) {
        let folders = [CHUNKS, HOLDS, INDEX].map(|it| fs::read_dir(self.root.join(it)));
        for entry in folders.into_iter().flatten().flatten().flatten() {
            if let Some((_, number)) = entry.file_name().to_string_lossy().rsplit_once('#')
                && number.parse::<u32>().is_ok()
                && let Ok(modified) = entry.metadata().and_then(|it| it.modified())
                && modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
            {
                // A failure is harmless: the file only takes space.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl BackupStore for FolderStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        Box::pin(async move {
            create_parents(&self.root.join(name)).map_err(|why| refusal(&why))?;
            if name.starts_with(CHUNKS) {
                let written = self.chunks_written.fetch_add(1, Ordering::Relaxed);
                if written.is_multiple_of(CHUNKS_PER_CLEANUP) {
                    self.delete_abandoned();
                }
            }

            let created = self.objects.create(name, bytes).await;
            self.give_to_owner(name);
            created
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            self.check_regular(name)?;
            self.objects.get(name).await
        })
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            self.check_regular(name)?;
            self.objects.read_range(name, range).await
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> StoreFuture<'a, BTreeMap<String, u64>> {
        self.objects.list(folder)
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        self.objects.delete(name)
    }
}

/// Resolves links and `..` in an absolute path whose last folders may not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Err(why), Some(parent), Some(name)) if why.kind() == io::ErrorKind::NotFound => {
            Ok(resolve(parent)?.join(name))
        }
        (resolved, ..) => resolved,
    }
}

/// Creates the folders above `path` durably, for their owner alone: a backup has all secrets.
fn create_parents(path: &Path) -> io::Result<()> {
    let Some(folder) = path.parent().filter(|it| !it.exists()) else {
        return Ok(());
    };
    create_parents(folder)?;
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(folder)?;
    fs::File::open(folder.join(".."))?.sync_all()
}

fn refusal(error: &dyn std::error::Error) -> StoreError {
    StoreError::Refused(format!("the folder cannot be used: {}", root_cause(error)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn a_folder_is_private_and_keeps_the_first_object_of_a_name() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("new/50% [ü] #a");
        let store = FolderStore::open(&path).unwrap();
        assert!(store.list("").await.unwrap().is_empty() && !path.exists());

        let first = store.create("chunks/a", "1".into()).await.unwrap();
        let second = store.create("chunks/a", "22".into()).await.unwrap();

        assert_eq!((first, second), (Creation::Created, Creation::Exists));
        assert_eq!(fs::read(path.join("chunks/a")).unwrap(), b"1");
        assert_eq!(
            store.list(CHUNKS).await.unwrap(),
            [("chunks/a".to_owned(), 1)].into()
        );
        assert_eq!(
            path.join(CHUNKS).metadata().unwrap().permissions().mode() & 0o077,
            0
        );
    }

    #[tokio::test]
    async fn a_part_that_an_object_lacks_is_missing_and_no_failure_of_the_store() {
        let home = tempfile::tempdir().unwrap();
        let store = FolderStore::open(home.path()).unwrap();
        store.create("chunks/a", "0123".into()).await.unwrap();
        let read = async |name, range| store.read_range(name, range).await.unwrap();

        assert_eq!(read("chunks/a", 1..4).await.unwrap(), "123");
        assert_eq!(read("chunks/a", 1..5).await, None);
        assert_eq!(read("chunks/a", 4..5).await, None);
        assert_eq!(read("chunks/b", 0..1).await, None);
    }

    /// Regression: a writer that restarted at once never deleted the files of its predecessor.
    #[tokio::test]
    async fn a_running_writer_deletes_partial_files_once_they_are_old() {
        let home = tempfile::tempdir().unwrap();
        let store = FolderStore::open(home.path()).unwrap();
        store.create("chunks/a", "1".into()).await.unwrap();
        let [old, young] = ["chunks/b#1", "chunks/c#1"].map(|name| home.path().join(name));
        fs::write(&young, "1").unwrap();
        let file = fs::File::create(&old).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();

        for _ in 0..64 {
            store.create("chunks/a", "1".into()).await.unwrap();
        }

        assert_eq!((old.exists(), young.exists()), (false, true));
    }
}
