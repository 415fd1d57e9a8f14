//! Primitive types of Kafka's protocol, in the classic and in the flexible encoding. Pure.
//!
//! - KAFKA-1 A length in a request reserves no memory: only bytes that are there do.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::buf::Chain;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Elements of an array in a request.
const ELEMENTS_MAX: usize = 1 << 16;
/// Elements of all arrays of a request: enough for all partitions, and an array of their topics.
const TOTAL_ELEMENTS_MAX: usize = (1 << 18) + ELEMENTS_MAX;
/// Bytes of a string, as in Kafka. A longer name could be stored, but not listed.
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// Smallest part of a response that is not copied. Smaller ones would make each write short.
pub(crate) const SHARED_BYTES_MIN: usize = 4 << 10;

/// A request that does not follow the protocol. Its connection ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("a malformed request: {0}")]
pub struct Malformed(pub &'static str);

/// Decodes the fields of a message in order.
#[derive(Clone, Debug)]
pub struct Reader {
    rest: Bytes,
    /// Lengths are varints, and each structure ends with tagged fields.
    is_flexible: bool,
    /// The elements of all arrays so far.
    elements: usize,
}

impl Reader {
    /// Begins to read `rest` in the classic encoding.
    pub fn new(rest: Bytes) -> Self {
        Self {
            rest,
            is_flexible: false,
            elements: 0,
        }
    }

    /// Chooses the encoding of the rest. Every header begins in the classic one.
    pub fn set_flexible(&mut self, is_flexible: bool) {
        self.is_flexible = is_flexible;
    }

    /// Returns the bytes that were not read.
    pub fn into_rest(self) -> Bytes {
        self.rest
    }

    fn take(&mut self, count: usize) -> Result<Bytes, Malformed> {
        if self.rest.len() < count {
            return Err(Malformed("it ends early"));
        }
        Ok(self.rest.split_to(count))
    }

    /// Reads an 8-bit integer.
    ///
    /// # Errors
    /// [`Malformed`] if the message ends early.
    pub fn i8(&mut self) -> Result<i8, Malformed> {
        Ok(self.take(1)?.get_i8())
    }

    /// Reads a byte, which is true unless it is 0.
    ///
    /// # Errors
    /// [`Malformed`] if the message ends early.
    pub fn bool(&mut self) -> Result<bool, Malformed> {
        Ok(self.i8()? != 0)
    }

    /// Reads a 16-bit integer.
    ///
    /// # Errors
    /// [`Malformed`] if the message ends early.
    pub fn i16(&mut self) -> Result<i16, Malformed> {
        Ok(self.take(2)?.get_i16())
    }

    /// Reads a 32-bit integer.
    ///
    /// # Errors
    /// [`Malformed`] if the message ends early.
    pub fn i32(&mut self) -> Result<i32, Malformed> {
        Ok(self.take(4)?.get_i32())
    }

    /// Reads a 64-bit integer.
    ///
    /// # Errors
    /// [`Malformed`] if the message ends early.
    pub fn i64(&mut self) -> Result<i64, Malformed> {
        Ok(self.take(8)?.get_i64())
    }

    fn varint(&mut self) -> Result<u32, Malformed> {
        let value = varint(&mut self.rest).and_then(|value| u32::try_from(value).ok());
        value.ok_or(Malformed("a number is too long, or ends early"))
    }

    /// A length; `None` stands for a missing value.
    fn length(&mut self, is_text: bool) -> Result<Option<usize>, Malformed> {
        Ok(if self.is_flexible {
            self.varint()?.checked_sub(1).map(|length| length as usize)
        } else if is_text {
            usize::try_from(self.i16()?).ok()
        } else {
            usize::try_from(self.i32()?).ok()
        })
    }

    /// Reads a string that may be null.
    ///
    /// # Errors
    /// [`Malformed`] if it is incomplete, too long or not UTF-8.
    pub fn nullable_string(&mut self) -> Result<Option<String>, Malformed> {
        let Some(length) = self.length(true)? else {
            return Ok(None);
        };
        if length > STRING_BYTES_MAX {
            return Err(Malformed("a string has more than 32767 bytes"));
        }
        let text = String::from_utf8(self.take(length)?.to_vec());
        text.map(Some).map_err(|_| Malformed("invalid UTF-8"))
    }

    /// Reads a string.
    ///
    /// # Errors
    /// [`Malformed`] if it is null, incomplete, too long or not UTF-8.
    pub fn string(&mut self) -> Result<String, Malformed> {
        let text = self.nullable_string()?;
        text.ok_or(Malformed("a string is null"))
    }

    /// Reads bytes without copying them, and takes null for empty.
    ///
    /// # Errors
    /// [`Malformed`] if they are incomplete.
    pub fn bytes(&mut self) -> Result<Bytes, Malformed> {
        match self.length(false)? {
            Some(length) => self.take(length),
            None => Ok(Bytes::new()),
        }
    }

    /// Reads an array that may be null.
    ///
    /// # Errors
    /// [`Malformed`] if it is incomplete or too long, or `element` fails.
    pub fn nullable_array<T>(
        &mut self,
        mut element: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Option<Vec<T>>, Malformed> {
        let Some(count) = self.length(false)? else {
            return Ok(None);
        };
        if count > ELEMENTS_MAX {
            return Err(Malformed("an array has more than 65536 elements"));
        }
        self.elements += count;
        if self.elements > TOTAL_ELEMENTS_MAX {
            return Err(Malformed("its arrays have more than 327680 elements"));
        }

        (0..count)
            .map(|_| element(self))
            .collect::<Result<_, _>>()
            .map(Some)
    }

    /// Reads an array, and takes null for empty.
    ///
    /// # Errors
    /// Those of [`Self::nullable_array`].
    pub fn array<T>(
        &mut self,
        element: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        Ok(self.nullable_array(element)?.unwrap_or_default())
    }

    /// The end of a structure: calls `read` with the tag and the value of each tagged field.
    ///
    /// # Errors
    /// [`Malformed`] if a field is incomplete, or `read` fails.
    pub fn tagged_fields(
        &mut self,
        read: &mut dyn FnMut(u32, &mut Self) -> Result<(), Malformed>,
    ) -> Result<(), Malformed> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                let tag = self.varint()?;
                let length = self.varint()?;
                let value = self.take(length as usize)?;
                let behind = std::mem::replace(&mut self.rest, value);
                read(tag, self)?;
                self.rest = behind;
            }
        }
        Ok(())
    }

    /// The end of a structure: skips its tagged fields.
    ///
    /// # Errors
    /// [`Malformed`] if a field is incomplete.
    pub fn end(&mut self) -> Result<(), Malformed> {
        self.tagged_fields(&mut |_, _| Ok(()))
    }
}

/// Encodes the fields of a message in order.
#[derive(Debug, Default)]
pub struct Writer {
    /// All that comes before `to`.
    earlier: PartQueue,
    to: BytesMut,
    is_flexible: bool,
}

impl Writer {
    /// Begins a message in the flexible or the classic encoding.
    pub fn new(is_flexible: bool) -> Self {
        Self {
            is_flexible,
            ..Self::default()
        }
    }

    /// Returns the message in one buffer.
    pub fn finish(self) -> Bytes {
        let mut parts = self.into_parts();
        parts.copy_to_bytes(parts.remaining())
    }

    /// Like [`Self::finish`], but does not join the parts.
    pub fn into_parts(self) -> EncodedParts {
        self.earlier.chain(self.to.freeze())
    }

    /// Writes an 8-bit integer.
    pub fn i8(&mut self, value: i8) {
        self.to.put_i8(value);
    }

    /// Writes a byte that is 1 or 0.
    pub fn bool(&mut self, value: bool) {
        self.to.put_u8(u8::from(value));
    }

    /// Writes a 16-bit integer.
    pub fn i16(&mut self, value: i16) {
        self.to.put_i16(value);
    }

    /// Writes a 32-bit integer.
    pub fn i32(&mut self, value: i32) {
        self.to.put_i32(value);
    }

    /// Writes a 64-bit integer.
    pub fn i64(&mut self, value: i64) {
        self.to.put_i64(value);
    }

    /// The length of an array or of bytes. Both come from memory, and are far smaller than 2 GiB.
    #[allow(clippy::cast_possible_wrap)]
    pub fn count(&mut self, count: usize) {
        if self.is_flexible {
            put_varint(&mut self.to, count as u64 + 1);
        } else {
            self.to.put_i32(count as i32);
        }
    }

    /// A string of at most 32,767 bytes. Names are shorter, and other strings are truncated.
    pub fn string(&mut self, text: &str) {
        let mut end = text.len().min(STRING_BYTES_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        if self.is_flexible {
            put_varint(&mut self.to, end as u64 + 1);
        } else {
            self.to.put_u16(end as u16);
        }
        self.to.put_slice(&text.as_bytes()[..end]);
    }

    /// Writes a string, or null.
    pub fn nullable_string(&mut self, text: Option<&str>) {
        match text {
            Some(text) => self.string(text),
            None if self.is_flexible => put_varint(&mut self.to, 0),
            None => self.to.put_i16(-1),
        }
    }

    /// Writes bytes with their length.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.to.put_slice(bytes);
    }

    /// Bytes that `parts` make up together. Large parts are not copied.
    pub fn parts(&mut self, parts: &[Bytes]) {
        let lengths = || parts.iter().map(Bytes::len);
        self.count(lengths().sum());
        let copied = lengths().filter(|length| *length < SHARED_BYTES_MIN);
        self.to.reserve(copied.sum());

        for part in parts {
            if part.len() < SHARED_BYTES_MIN {
                self.to.put_slice(part);
            } else {
                self.earlier.push(self.to.split().freeze());
                self.earlier.push(part.clone());
            }
        }

        // Otherwise the next field would double a large buffer.
        if self.to.len() >= SHARED_BYTES_MIN {
            self.earlier.push(self.to.split().freeze());
        }
    }

    /// Writes the number of `elements`, and then each with `element`.
    pub fn array<T>(
        &mut self,
        elements: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut element: impl FnMut(&mut Self, T),
    ) {
        let elements = elements.into_iter();
        self.count(elements.len());
        elements.for_each(|one| element(self, one));
    }

    /// Writes null in the place of an array.
    pub fn null_array(&mut self) {
        if self.is_flexible {
            self.to.put_u8(0);
        } else {
            self.to.put_i32(-1);
        }
    }

    /// The end of a structure: tags in ascending order, each with its encoded value.
    pub fn tagged_fields(&mut self, fields: &[(u32, Bytes)]) {
        if self.is_flexible {
            put_varint(&mut self.to, fields.len() as u64);
            for (tag, value) in fields {
                put_varint(&mut self.to, (*tag).into());
                put_varint(&mut self.to, value.len() as u64);
                self.to.put_slice(value);
            }
        }
    }

    /// The end of a structure, without tagged fields.
    pub fn end(&mut self) {
        self.tagged_fields(&[]);
    }
}

/// An encoded message. The queue of a small one is empty, and allocates nothing.
pub type EncodedParts = Chain<PartQueue, Bytes>;

/// Bytes for vectored writes. No part is empty, and each is dropped once it is consumed.
#[derive(Debug, Default)]
pub struct PartQueue {
    parts: VecDeque<Bytes>,
    remaining: usize,
}

impl PartQueue {
    fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.remaining += part.len();
            self.parts.push_back(part);
        }
    }
}

impl Buf for PartQueue {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&[], |part| part)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        for (slice, part) in slices.iter_mut().zip(&self.parts) {
            *slice = IoSlice::new(part);
        }
        slices.len().min(self.parts.len())
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
        while let Some(first) = self.parts.front_mut() {
            if count < first.len() {
                first.advance(count);
                return;
            }
            count -= first.len();
            self.parts.pop_front();
        }
    }
}

/// Reads an unsigned varint: seven bits per byte, and a continuation bit.
pub(crate) fn varint(from: &mut impl Buf) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = from.try_get_u8().ok()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

pub(crate) fn put_varint(to: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        to.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    to.put_u8(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// KAFKA-1.
    #[test]
    fn a_length_without_bytes_is_an_error_and_reserves_nothing() {
        let mut reader = Reader::new(Bytes::from_static(&[0, 0, 255, 255, 1]));
        assert!(reader.array(Reader::i64).is_err());
        let mut reader = Reader::new(Bytes::from_static(&[127, 255, 255, 255, 1]));
        assert!(reader.array(Reader::i64).is_err());
        let mut reader = Reader::new(Bytes::from_static(&[127, 255, 255, 255, 1]));
        assert!(reader.bytes().is_err());
        let mut reader = Reader::new(Bytes::from_static(&[127, 255, b'a']));
        assert!(reader.string().is_err());
    }

    /// Regression: the name of a group or a transaction could have megabytes.
    #[test]
    fn strings_have_the_same_limit_in_the_flexible_encoding() {
        for (length, is_read) in [(STRING_BYTES_MAX, true), (STRING_BYTES_MAX + 1, false)] {
            let mut writer = Writer::new(true);
            writer.bytes(&vec![b'x'; length]);
            let mut reader = Reader::new(writer.finish());
            reader.set_flexible(true);

            assert_eq!(reader.string().is_ok(), is_read);
        }
    }

    /// A decoded element is many times as large as its encoding.
    #[test]
    fn the_elements_of_nested_arrays_are_limited_together() {
        for (inner, is_read) in [(ELEMENTS_MAX - 1, true), (ELEMENTS_MAX, false)] {
            let mut writer = Writer::default();
            writer.array(0..TOTAL_ELEMENTS_MAX / ELEMENTS_MAX, |writer, _| {
                writer.array(vec![0; inner], Writer::i8);
            });

            let read = Reader::new(writer.finish()).array(|reader| reader.array(Reader::i8));

            assert_eq!(read.is_ok(), is_read);
        }
    }

    #[test]
    fn what_is_written_is_read() {
        let mut writer = Writer::default();
        writer.string("größe");
        writer.nullable_string(None);
        writer.array([1, 2, 3], Writer::i32);
        writer.parts(&[Bytes::from_static(b"ab"), Bytes::from_static(b"c")]);
        writer.bool(true);
        let mut reader = Reader::new(writer.finish());
        assert_eq!(reader.string().unwrap(), "größe");
        assert_eq!(reader.nullable_string().unwrap(), None);
        assert_eq!(reader.array(Reader::i32).unwrap(), [1, 2, 3]);
        assert_eq!(reader.bytes().unwrap(), "abc");
        assert!(reader.bool().unwrap());
        assert!(reader.i8().is_err());
    }

    #[test]
    fn the_flexible_encoding_is_read_as_written() {
        let mut writer = Writer::new(true);
        writer.end();
        writer.string(&"x".repeat(200));
        writer.nullable_string(None);
        writer.array(["a", "b"], |writer, text| {
            writer.string(text);
            writer.end();
        });
        writer.end();
        let mut reader = Reader::new(writer.finish());
        reader.set_flexible(true);
        reader.end().unwrap();
        assert_eq!(reader.string().unwrap().len(), 200);
        assert_eq!(reader.nullable_string().unwrap(), None);
        let element = |reader: &mut Reader| {
            let text = reader.string()?;
            reader.end().map(|()| text)
        };
        assert_eq!(reader.array(element).unwrap(), ["a", "b"]);
        reader.end().unwrap();
        assert!(reader.i8().is_err());
    }

    /// Regression: a fetch held its batches, and a copy in a buffer of up to twice their size.
    #[test]
    fn large_parts_are_not_copied_and_small_ones_once() {
        for (part_bytes, percent_max) in [(SHARED_BYTES_MIN, 5), (100, 105)] {
            let parts = vec![Bytes::from(vec![7; part_bytes]); 100];

            let memory = allocation_counter::measure(|| {
                let mut writer = Writer::default();
                writer.array([&parts[..]; 10], Writer::parts);
                drop(writer.into_parts());
            });

            let percent = 100 * memory.bytes_max / (1_000 * part_bytes as u64);
            assert!(percent <= percent_max, "{part_bytes}: {percent}%");
        }
    }

    /// A socket may take any number of bytes, and fewer slices than there are parts.
    #[test]
    fn parts_keep_their_order_in_vectored_writes_of_any_size() {
        let parts = [3, 5_000, 6_000, 0, 9, 7_000, 2]
            .map(|length: usize| (length..2 * length).map(|it| it as u8).collect::<Bytes>());
        for write_bytes in [7, 1_000, usize::MAX] {
            let mut writer = Writer::default();
            writer.parts(&parts);
            let mut encoded = writer.into_parts();

            let mut sent: Vec<u8> = vec![];
            while encoded.has_remaining() {
                let mut slices = [IoSlice::new(&[]); 3];
                let count = encoded.chunks_vectored(&mut slices);
                let before = sent.len();
                sent.extend(
                    slices[..count]
                        .iter()
                        .flat_map(|it| it.iter())
                        .take(write_bytes),
                );
                encoded.advance(sent.len() - before);
            }

            assert!(Reader::new(sent.into()).bytes().unwrap() == parts.concat());
        }
    }
}
