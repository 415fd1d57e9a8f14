//! Encoding of a snapshot: items in sequence, cut into parts that fit a record each. Pure.

use bytes::{Buf, Bytes};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::bytes_of;

/// Bytes of a part.
pub(crate) const PART_BYTES: usize = 512 << 10;

/// Writer for the items of a snapshot.
#[derive(Debug, Default)]
pub struct ImageWriter {
    parts: Vec<Bytes>,
    open: Vec<u8>,
    bytes: u64,
}

impl ImageWriter {
    /// Adds an item. It must be read back as the same type, in the same order.
    pub fn write<T: Serialize>(&mut self, item: &T) {
        self.write_bytes(&bytes_of(item));
    }

    pub(crate) fn write_bytes(&mut self, item: &[u8]) {
        self.push_length(item.len());
        self.push(item);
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
            let room = PART_BYTES - self.open.len();
            let (now, rest) = bytes.split_at(room.min(bytes.len()));
            self.open.extend_from_slice(now);
            bytes = rest;
            if self.open.len() == PART_BYTES {
                let full = std::mem::replace(&mut self.open, Vec::with_capacity(PART_BYTES));
                self.parts.push(Bytes::from(full));
            }
        }
    }

    /// A reader of the items so far, unless they exceed `bytes_max`.
    pub(crate) fn read_back(&self, bytes_max: u64) -> Option<ImageReader> {
        let parts = || [&self.parts[..], &[self.open.clone().into()]].concat();
        (self.bytes <= bytes_max).then(|| ImageReader::new(parts()))
    }

    /// Returns the parts and their total size in bytes.
    pub fn finish(mut self) -> (Vec<Bytes>, u64) {
        if !self.open.is_empty() {
            self.parts.push(Bytes::from(self.open));
        }
        (self.parts, self.bytes)
    }
}

/// Reader for the items of a snapshot.
#[derive(Debug)]
pub struct ImageReader {
    parts: std::vec::IntoIter<Bytes>,
    open: Bytes,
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
        Self {
            parts: parts.into_iter(),
            open: Bytes::new(),
        }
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
    fn take(&mut self, count: usize) -> Result<Option<Bytes>, ImageError> {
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
            prop_assert!(parts.iter().rev().skip(1).all(|part| part.len() == PART_BYTES));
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
