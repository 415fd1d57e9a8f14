//! A folder as a store. Each file is synced, then linked to its name, which fails if that exists.

use std::io::{Read, Seek};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use milonga_archive::backup::{
    BackupStore, CHUNKS, CallProgress, Creation, HOLDS, INDEX, ListingPage, OBJECT_BYTES_MAX,
    PageStart, StoreError, StoreFuture,
};
use object_store::local::LocalFileSystem;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};

use crate::bucket::{path_below, too_large};
use crate::errors::root_cause;

/// The age at which a partly written file is deleted. If its writer lives, only that write fails.
const ABANDONED_AFTER: Duration = Duration::from_secs(3_600);
/// Chunks that are written between two searches for such files.
const CHUNKS_PER_CLEANUP: u64 = 64;
/// The names on one page of a listing. Each page reads all names of the folder, and the sizes of
/// its own, so pages are larger than those of a bucket.
const PAGE_NAMES: usize = 50_000;
/// The bytes after which a read shows progress.
const READ_STEP_BYTES: u64 = 64 << 10;

pub(crate) struct FolderStore {
    root: PathBuf,
    writer: LocalFileSystem,
    /// The root, as `writer` names it.
    prefix: object_store::path::Path,
    chunks_written: AtomicU64,
}

impl FolderStore {
    pub(crate) fn open(path: &Path) -> Result<Self, StoreError> {
        let root = std::path::absolute(path)
            .and_then(|path| resolve(&path))
            .map_err(|why| refusal(&why))?;
        let prefix = object_store::path::Path::from_absolute_path(&root);
        Ok(Self {
            prefix: prefix.map_err(|why| refusal(&why))?,
            root,
            writer: LocalFileSystem::new().with_fsync(true),
            chunks_written: AtomicU64::new(0),
        })
    }

    /// Reads the bytes `range` of an object, or all.
    async fn read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, StoreError> {
        let (path, name) = (self.root.join(name), name.to_owned());
        let read = in_thread(move |progress| {
            let found = fs::metadata(&path)?;
            // A FIFO would block the read.
            if !found.is_file() {
                let why = format!("`{name}` is not a regular file; remove it");
                return Ok(Err(StoreError::Refused(why)));
            }

            match range {
                _ if found.len() > OBJECT_BYTES_MAX => Ok(Err(too_large(&name))),
                Some(range) if range.is_empty() || range.end > found.len() => Ok(Ok(None)),
                range => read_file(&path, range.unwrap_or(0..found.len()), progress).map(Ok),
            }
        });
        read.await?.unwrap_or(Ok(None))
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
            if is_partial(&entry.file_name().to_string_lossy())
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

            let path = path_below(&self.prefix, name);
            let created = (self.writer).put_opts(&path, bytes.into(), PutMode::Create.into());
            let created = created.await;
            self.give_to_owner(name);
            match created {
                Ok(_) => Ok(Creation::Created),
                Err(Error::AlreadyExists { .. }) => {
                    // An earlier attempt of this call may not have synced the name yet.
                    let folder = self.root.join(name).with_file_name(".");
                    in_thread(move |_| fs::File::open(folder)?.sync_all()).await?;
                    Ok(Creation::Exists)
                }
                Err(error) => Err(refusal(&error)),
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(self.read(name, None))
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(self.read(name, Some(range)))
    }

    fn list_page<'a>(&'a self, folder: &'a str, start: PageStart) -> StoreFuture<'a, ListingPage> {
        let (PageStart::After(after) | PageStart::Token(after)) = start;
        let (root, folder) = (self.root.clone(), folder.to_owned());
        Box::pin(async move {
            let page = in_thread(move |progress| list_files(&root, &folder, &after, progress));
            Ok(page.await?.unwrap_or_default())
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            match self.writer.delete(&path_below(&self.prefix, name)).await {
                Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(refusal(&error)),
            }
        })
    }
}

/// Runs `work` where it may block, as it does in a network folder. `None` if its file is missing.
async fn in_thread<T: Send + 'static>(
    work: impl FnOnce(&CallProgress) -> io::Result<T> + Send + 'static,
) -> Result<Option<T>, StoreError> {
    let progress = CallProgress::current();
    let done = tokio::task::spawn_blocking(move || work(&progress)).await;
    match done.map_err(|why| refusal(&why))? {
        Ok(result) => Ok(Some(result)),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(refusal(&why)),
    }
}

/// `None` if the file ends before `range` does.
fn read_file(path: &Path, range: Range<u64>, progress: &CallProgress) -> io::Result<Option<Bytes>> {
    let mut file = fs::File::open(path)?;
    file.seek(io::SeekFrom::Start(range.start))?;

    let wanted = range.end - range.start;
    let (mut rest, mut bytes) = (file.take(wanted), Vec::with_capacity(wanted as usize));
    while (&mut rest).take(READ_STEP_BYTES).read_to_end(&mut bytes)? > 0 {
        progress.note();
    }
    Ok((rest.limit() == 0).then(|| bytes.into()))
}

fn list_files(
    root: &Path,
    folder: &str,
    after: &str,
    progress: &CallProgress,
) -> io::Result<ListingPage> {
    let mut names = vec![];
    for entry in fs::read_dir(root.join(folder))? {
        let name = Path::new(folder).join(entry?.file_name());
        let name = name.to_string_lossy().into_owned();
        if name.as_str() > after && !is_partial(&name) {
            names.push(name);
        }
        progress.note();
    }
    names.sort_unstable();

    let mut page = ListingPage {
        next: (names.len() > PAGE_NAMES).then(|| names[PAGE_NAMES - 1].clone()),
        ..ListingPage::default()
    };
    for name in names.into_iter().take(PAGE_NAMES) {
        match fs::metadata(root.join(&name)) {
            Ok(found) => {
                let bytes = if found.is_file() { found.len() } else { 0 };
                page.objects.insert(name, bytes);
            }
            // A writer has deleted it meanwhile.
            Err(why) if why.kind() == io::ErrorKind::NotFound => {}
            Err(why) => return Err(why),
        }
        progress.note();
    }
    Ok(page)
}

/// True for `NAME#NUMBER`, the name of a file while it is written.
fn is_partial(name: &str) -> bool {
    let number = name.rsplit_once('#').map(|(_, number)| number);
    number.is_some_and(|number| number.parse::<u32>().is_ok())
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

    #[tokio::test]
    async fn a_listing_begins_behind_a_name_and_leaves_out_partial_files() {
        let home = tempfile::tempdir().unwrap();
        let store = FolderStore::open(home.path()).unwrap();
        for name in ["chunks/a", "chunks/b", "chunks/c"] {
            store.create(name, "1".into()).await.unwrap();
        }
        fs::write(home.path().join("chunks/d#1"), "1").unwrap();

        let page = store.list_page(CHUNKS, PageStart::After("chunks/b".to_owned()));

        assert_eq!(
            page.await.unwrap().objects,
            [("chunks/c".to_owned(), 1)].into()
        );
        assert_eq!(
            store.list("").await.unwrap(),
            [(CHUNKS.to_owned(), 0)].into()
        );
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
