//! Encoding of a snapshot: items in sequence, each behind its length. Pure.

use std::convert::Infallible;
use std::fmt;

use bytes::{Buf, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cache::ObjectCache;

/// Bytes of the largest buffer that a writer allocates. Each is freed once it has been written.
const BUFFER_BYTES_MAX: usize = 512 << 10;
/// A shorter value is copied, since sharing takes about a hundred bytes itself.
const SHARED_BYTES_MIN: usize = 192;

/// Writer for the items of a snapshot.
#[derive(Debug, Default)]
pub struct ImageWriter {
    parts: Vec<Bytes>,
    open: BytesMut,
    bytes: u64,
    /// Memory for the encoding of one item.
    scratch: Vec<u8>,
}

/// Encodes an item but leaves out its shared value, and notes the offset where that belongs.
struct ItemEncoder<'a> {
    encoded: &'a mut Vec<u8>,
    shared: &'a [u8],
    shared_at: Option<usize>,
}

impl Flavor for ItemEncoder<'_> {
    type Output = Option<usize>;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.encoded.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        let is_shared = bytes.len() >= SHARED_BYTES_MIN && std::ptr::eq(bytes, self.shared);
        if is_shared && self.shared_at.is_none() {
            self.shared_at = Some(self.encoded.len());
        } else {
            self.encoded.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn finalize(self) -> Result<Option<usize>, Infallible> {
        Ok(self.shared_at)
    }
}

impl ImageWriter {
    /// Adds an item. It must be read back as the same type, in the same order.
    pub fn write<T: Serialize>(&mut self, item: &T) {
        self.write_sharing(item, &Bytes::new());
    }

    /// Like [`ImageWriter::write`], for an item that contains `value` or a clone of it. The
    /// snapshot shares that memory with the object, where it would otherwise hold a copy.
    ///
    /// # Panics
    /// If postcard cannot encode the item: see [`Object`](crate::Object).
    pub fn write_sharing<T: Serialize>(&mut self, item: &T, value: &Bytes) {
        let mut encoded = std::mem::take(&mut self.scratch);
        encoded.clear();
        let encoder = ItemEncoder {
            encoded: &mut encoded,
            shared: value,
            shared_at: None,
        };
        let shared_at = postcard::serialize_with_flavor(item, encoder);

        if let Some(at) = shared_at.expect("an item is plain data") {
            self.push_length(encoded.len() + value.len());
            self.push(&encoded[..at]);
            self.close();
            self.parts.push(value.clone());
            self.bytes += value.len() as u64;
            self.push(&encoded[at..]);
        } else {
            self.push_length(encoded.len());
            self.push(&encoded);
        }
        self.scratch = encoded;
    }

    /// Size of the items so far, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes numbers of four bytes whose sum is `length`; all but the last are `u32::MAX`.
    fn push_length(&mut self, mut length: usize) {
        loop {
            let part = u32::try_from(length).unwrap_or(u32::MAX);
            self.push(&part.to_le_bytes());
            length -= part as usize;
            if part < u32::MAX {
                return;
            }
        }
    }

    fn push(&mut self, mut bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            if self.open.len() == self.open.capacity() {
                self.close();
                let capacity = self.bytes.clamp(256, BUFFER_BYTES_MAX as u64);
                self.open = BytesMut::with_capacity(capacity as usize);
            }
            let room = self.open.capacity() - self.open.len();
            let (now, rest) = bytes.split_at(room.min(bytes.len()));
            self.open.extend_from_slice(now);
            bytes = rest;
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.parts.push(self.open.split().freeze());
        }
    }

    /// Removes the encoding so far. Later items follow on it.
    pub(crate) fn take_buffers(&mut self) -> Vec<Bytes> {
        self.close();
        std::mem::take(&mut self.parts)
    }

    /// A reader of the items so far, unless they exceed `bytes_max`.
    pub(crate) fn read_back(&self, bytes_max: u64) -> Option<ImageReader> {
        let parts = || [&self.parts[..], &[self.open.clone().into()]].concat();
        (self.bytes <= bytes_max).then(|| ImageReader::new(parts()))
    }

    /// Returns the encoding, in buffers of any lengths, and its size in bytes.
    pub fn finish(mut self) -> (Vec<Bytes>, u64) {
        self.close();
        (self.parts, self.bytes)
    }
}

/// Reader for the items of a snapshot. It frees what was read, so a state grows in its place.
pub struct ImageReader {
    parts: Box<dyn Iterator<Item = Bytes> + Send + Sync>,
    open: Bytes,
    cache: Option<ObjectCache>,
    is_checkpoint: bool,
}

impl fmt::Debug for ImageReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImageReader").finish_non_exhaustive()
    }
}

/// The snapshot has unexpected content. A newer program or other code of the object wrote it.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "a snapshot that this program cannot read ({why}); use the program that wrote it, or a newer one"
)]
pub struct ImageError {
    /// Description of the fault.
    pub why: String,
}

fn cut_off() -> ImageError {
    let why = "its end is missing".to_owned();
    ImageError { why }
}

impl ImageReader {
    /// Reads the output of an [`ImageWriter`], however it was cut into parts.
    pub fn new(parts: Vec<Bytes>) -> Self {
        Self::streaming(parts.into_iter(), None)
    }

    /// Like [`ImageReader::new`], for parts that are read when they are needed, and a copy that
    /// gets an empty `cache`.
    pub fn streaming(
        parts: impl Iterator<Item = Bytes> + Send + Sync + 'static,
        cache: Option<ObjectCache>,
    ) -> Self {
        Self {
            parts: Box::new(parts),
            open: Bytes::new(),
            cache,
            is_checkpoint: false,
        }
    }

    /// Reads the `items` of [`Object::checkpoint`](crate::Object::checkpoint), whose rows are in
    /// `cache`.
    pub fn of_checkpoint(items: Bytes, cache: ObjectCache) -> Self {
        Self {
            is_checkpoint: true,
            ..Self::streaming([items].into_iter(), Some(cache))
        }
    }

    /// The cache for the restored copy, if it gets one.
    pub fn cache(&self) -> Option<&ObjectCache> {
        self.cache.as_ref()
    }

    /// True if these are the items of a checkpoint, and not those of a snapshot.
    pub fn is_checkpoint(&self) -> bool {
        self.is_checkpoint
    }

    /// Reads the next item; `None` at the end.
    ///
    /// # Errors
    /// [`ImageError`].
    pub fn read<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ImageError> {
        let item = self.read_bytes()?;
        item.map(|item| Self::item(&item)).transpose()
    }

    /// Reads an item that must be there, such as the versioned enum that a snapshot begins with.
    ///
    /// # Errors
    /// [`ImageError`], also at the end of the snapshot.
    pub fn read_required<T: DeserializeOwned>(&mut self) -> Result<T, ImageError> {
        self.read()?.ok_or_else(cut_off)
    }

    /// Reads all remaining items.
    ///
    /// # Errors
    /// [`ImageError`].
    pub fn read_rest<T: DeserializeOwned, C: FromIterator<T>>(&mut self) -> Result<C, ImageError> {
        std::iter::from_fn(|| self.read().transpose()).collect()
    }

    /// Decodes one item.
    pub(crate) fn item<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ImageError> {
        let wrong = |why: String| ImageError { why };
        let (item, rest) =
            postcard::take_from_bytes(bytes).map_err(|why| wrong(why.to_string()))?;
        if !rest.is_empty() {
            return Err(wrong(format!("{} bytes too many", rest.len())));
        }
        Ok(item)
    }

    pub(crate) fn read_bytes(&mut self) -> Result<Option<Bytes>, ImageError> {
        let Some(length) = self.take_length()? else {
            return Ok(None);
        };
        self.take(length)?.ok_or_else(cut_off).map(Some)
    }

    /// Takes the length of the next item; `None` at the end.
    fn take_length(&mut self) -> Result<Option<usize>, ImageError> {
        let mut length = 0_usize;
        while let Some(mut part) = self.take(4)? {
            let part = part.get_u32_le();
            length = length.saturating_add(part as usize);
            if part < u32::MAX {
                return Ok(Some(length));
            }
        }
        (length == 0).then_some(None).ok_or_else(cut_off)
    }

    /// Takes the next `count` bytes; `None` at the end.
    pub(crate) fn take(&mut self, count: usize) -> Result<Option<Bytes>, ImageError> {
        if self.open.len() >= count {
            return Ok(Some(self.open.split_to(count)));
        }
        let mut taken = self.open.to_vec();
        self.open = Bytes::new();
        while taken.len() < count {
            let Some(mut part) = self.parts.next() else {
                return taken.is_empty().then_some(None).ok_or_else(cut_off);
            };
            let now = part.split_to(part.len().min(count - taken.len()));
            taken.extend_from_slice(&now);
            self.open = part;
        }
        Ok(Some(Bytes::from(taken)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// Items are read back unchanged, wherever the parts were cut.
        #[test]
        fn items_come_back_as_they_were(lengths in prop::collection::vec(0_usize..700_000, 0..8)) {
            let items: Vec<Vec<u8>> = (1_u8..).zip(&lengths).map(|(fill, length)| vec![fill; *length]).collect();
            let mut writer = ImageWriter::default();
            items.iter().for_each(|item| writer.write(item));
            let (parts, bytes) = writer.finish();
            prop_assert!(parts.iter().all(|part| part.len() <= BUFFER_BYTES_MAX));
            prop_assert_eq!(parts.iter().map(|part| part.len() as u64).sum::<u64>(), bytes);

            let mut reader = ImageReader::new(parts.clone());
            for item in items {
                prop_assert_eq!(reader.read::<Vec<u8>>().unwrap(), Some(item));
            }
            prop_assert_eq!(reader.read::<Vec<u8>>().unwrap(), None);
        }

        /// Any bytes give an item, the end, or an error.
        #[test]
        fn random_bytes_never_panic(parts in prop::collection::vec(prop::collection::vec(0_u8..4, 0..9), 0..4)) {
            let mut reader = ImageReader::new(parts.into_iter().map(Bytes::from).collect());
            while let Ok(Some(_)) = reader.read::<(u64, Vec<u8>)>() {}
        }
    }

    #[test]
    fn a_shared_value_is_not_copied_and_changes_no_byte() {
        let value = Bytes::from(vec![7; SHARED_BYTES_MIN]);
        let item = ("before", value.clone(), "between", value.clone());
        let mut copying = ImageWriter::default();
        let mut sharing = ImageWriter::default();

        copying.write(&item);
        sharing.write_sharing(&item, &value);

        assert_eq!(sharing.bytes(), copying.bytes());
        let (parts, _) = sharing.finish();
        assert_eq!(parts.concat(), copying.finish().0.concat());
        assert!(parts.iter().any(|part| part.as_ptr() == value.as_ptr()));
    }

    /// Regression: the history of one etcd key with 4 GiB ended its front end, after each restart.
    #[test]
    fn an_item_may_have_any_length() {
        let limit = u32::MAX as usize;
        for (length, bytes) in [(0, 4), (limit - 1, 4), (limit, 8), (2 * limit + 1, 12)] {
            let mut writer = ImageWriter::default();
            writer.push_length(length);
            let (parts, written) = writer.finish();
            let read = ImageReader::new(parts).take_length();
            assert_eq!((read, written), (Ok(Some(length)), bytes));
        }
        let cut = ImageReader::new(vec![vec![0xff; 4].into()]).take_length();
        assert_eq!(cut, Err(cut_off()));
    }

    #[test]
    fn a_snapshot_that_is_cut_off_is_an_error() {
        let mut writer = ImageWriter::default();
        writer.write(&"item");
        let (parts, _) = writer.finish();
        for end in 1..parts[0].len() {
            let mut reader = ImageReader::new(vec![parts[0].slice(..end)]);
            assert!(reader.read::<String>().is_err(), "{end}");
        }
    }
}
