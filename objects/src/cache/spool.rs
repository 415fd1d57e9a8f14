//! A large snapshot on its way to or from the log, in a file without a name.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::{Clock, File, run_blocking};

use super::ObjectCache;

/// The most bytes of one write, and of one read.
const BUFFER_BYTES_MAX: usize = 512 << 10;

/// The content of a snapshot, in order: in a file if it is large, and otherwise in memory. Clones
/// share the file, so only one may grow.
#[derive(Clone, Default)]
pub(crate) struct ImageSpool {
    file: Option<(Arc<dyn File>, Clock)>,
    /// The length and the checksum of each buffer in the file.
    stored: Vec<(usize, u32)>,
    stored_bytes: u64,
    /// The content that follows on that of the file.
    rest: Vec<Bytes>,
    rest_bytes: usize,
}

impl ImageSpool {
    /// An empty spool for about `bytes`. The disk must have room for the snapshot itself, too.
    ///
    /// # Errors
    /// Neither the disk nor the memory has room.
    pub(crate) fn new(cache: Option<&ObjectCache>, bytes: u64) -> io::Result<Self> {
        let Some(cache) = cache.filter(|cache| bytes > cache.disk().changes().bytes_max() / 2)
        else {
            return Ok(Self::default());
        };

        let file = if cache.free_bytes() / 3 > bytes {
            cache.disk().create(None)
        } else {
            Err(io::ErrorKind::StorageFull.into())
        };
        match file {
            Ok(file) => Ok(Self {
                file: Some((file, cache.0.clock.clone())),
                ..Self::default()
            }),
            Err(_) if bytes <= cache.disk().reads().free() => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    /// True if it has a file.
    pub(crate) fn is_on_disk(&self) -> bool {
        self.file.is_some()
    }

    /// Adds content, and keeps it in memory until the next [`Self::store`].
    pub(crate) fn extend(&mut self, buffers: impl IntoIterator<Item = Bytes>) {
        for buffer in buffers {
            self.rest_bytes += buffer.len();
            self.rest.push(buffer);
        }
    }

    /// Moves the content to the file, if there is one, and enough for a write.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub(crate) async fn store(&mut self) -> io::Result<()> {
        let is_due = self.rest_bytes >= BUFFER_BYTES_MAX;
        let Some((file, clock)) = self.file.clone().filter(|_| is_due) else {
            return Ok(());
        };

        let (offset, buffers) = (self.stored_bytes, std::mem::take(&mut self.rest));
        self.stored_bytes += std::mem::take(&mut self.rest_bytes) as u64;
        let stored = run_blocking(&clock, move || {
            let whole = buffers.concat();
            file.resize(offset + whole.len() as u64)?;
            file.write_at(offset, &[IoSlice::new(&whole)])?;
            let parts = whole.chunks(BUFFER_BYTES_MAX);
            let sums = parts.map(|part| (part.len(), crc32fast::hash(part)));
            io::Result::Ok(sums.collect::<Vec<_>>())
        });
        self.stored.extend(stored.await?);
        Ok(())
    }

    /// The content. It ends early at a buffer that cannot be read, or that has changed.
    pub(crate) fn into_buffers(self) -> impl Iterator<Item = Bytes> + Send + Sync {
        let mut offset = 0;
        let stored = self.stored.into_iter().map(move |(len, sum)| {
            let read = self.file.as_ref()?.0.read_new(offset, len).ok()?;
            offset += len as u64;
            (crc32fast::hash(&read) == sum).then(|| Bytes::from(read))
        });
        let all = stored.chain(self.rest.into_iter().map(Some));
        all.map_while(|buffer| buffer).fuse()
    }
}
