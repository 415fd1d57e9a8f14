//! Frames: a postcard head and a raw payload that is never copied.
//!
//! ```text
//! u32 length of what follows │ u32 length of the head │ version │ head (postcard) │ payload
//! ```
//! Numbers are little-endian. The version is the head's first byte and is counted in its length.

use std::convert::Infallible;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits::{FRAME_BYTES_MAX, HEAD_BYTES_MAX};

/// First byte of every head. Readers refuse frames of another version.
pub const FORMAT_VERSION: u8 = 5;

/// Bytes before the head.
pub(crate) const PREFIX: usize = 8;

/// Reason why bytes are not a valid frame.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum DecodeError {
    /// A frame over the limit.
    #[error("a frame of {asked} bytes; the limit is {FRAME_BYTES_MAX}")]
    TooLarge {
        /// Length of the frame.
        asked: u64,
    },
    /// A frame of another format version.
    #[error("format version {found}; this program speaks {FORMAT_VERSION}")]
    Version {
        /// Version of the frame.
        found: u8,
    },
    /// Bytes that are not a valid message.
    #[error("not a message: {why}")]
    Malformed {
        /// The fault.
        why: String,
    },
}

/// Raw bytes after a head, in the chunks they arrived in.
///
/// Small, because it moves with every request and reply: nearly all have one chunk or none.
#[derive(Clone, Debug)]
pub struct Payload(PayloadChunks);

#[derive(Clone, Debug)]
enum PayloadChunks {
    /// Empty if there are no bytes at all.
    One(Bytes),
    Many(Box<ChunkList>),
}

#[derive(Clone, Debug, Default)]
struct ChunkList {
    chunks: Vec<Bytes>,
    len: usize,
}

impl Payload {
    /// An empty payload.
    pub const fn new() -> Self {
        Self(PayloadChunks::One(Bytes::new()))
    }

    /// Number of bytes.
    pub fn len(&self) -> usize {
        match &self.0 {
            PayloadChunks::One(only) => only.len(),
            PayloadChunks::Many(many) => many.len,
        }
    }

    /// True if there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends bytes.
    pub fn push(&mut self, chunk: Bytes) {
        if chunk.is_empty() {
            return;
        }
        match &mut self.0 {
            PayloadChunks::One(only) if only.is_empty() => *only = chunk,
            PayloadChunks::One(only) => {
                let len = only.len() + chunk.len();
                let chunks = vec![std::mem::take(only), chunk];
                self.0 = PayloadChunks::Many(Box::new(ChunkList { chunks, len }));
            }
            PayloadChunks::Many(many) => {
                many.len += chunk.len();
                many.chunks.push(chunk);
            }
        }
    }

    /// Appends all of `other`.
    pub fn append(&mut self, other: Self) {
        match other.0 {
            PayloadChunks::One(only) => self.push(only),
            PayloadChunks::Many(many) => many.chunks.into_iter().for_each(|chunk| self.push(chunk)),
        }
    }

    /// The chunks, in order; none is empty.
    pub fn chunks(&self) -> &[Bytes] {
        match &self.0 {
            PayloadChunks::One(only) if only.is_empty() => &[],
            PayloadChunks::One(only) => std::slice::from_ref(only),
            PayloadChunks::Many(many) => &many.chunks,
        }
    }

    /// Takes the first `count` bytes, or all if there are fewer. Shares their memory.
    pub fn split_to(&mut self, count: usize) -> Self {
        let many = match &mut self.0 {
            PayloadChunks::One(only) => return only.split_to(count.min(only.len())).into(),
            PayloadChunks::Many(many) => many,
        };
        let mut taken = Self::new();
        let mut missing = count.min(many.len);
        many.len -= missing;
        let mut whole = 0;
        for chunk in &mut many.chunks {
            if chunk.len() > missing {
                taken.push(chunk.split_to(missing));
                break;
            }
            missing -= chunk.len();
            taken.push(std::mem::take(chunk));
            whole += 1;
        }
        many.chunks.drain(..whole);
        if let [last] = many.chunks.as_mut_slice() {
            *self = std::mem::take(last).into();
        }
        taken
    }

    /// All bytes in one buffer: shared if there is one chunk, otherwise copied.
    pub fn into_bytes(self) -> Bytes {
        let mut many = match self.0 {
            PayloadChunks::One(only) => return only,
            PayloadChunks::Many(many) => many,
        };
        match many.chunks.len() {
            0 => Bytes::new(),
            1 => many.chunks.remove(0),
            _ => {
                let mut joined = BytesMut::with_capacity(many.len);
                for chunk in many.chunks {
                    joined.put(chunk);
                }
                joined.freeze()
            }
        }
    }

    fn bytes(&self) -> impl Iterator<Item = &u8> {
        self.chunks().iter().flatten()
    }
}

impl Default for Payload {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Bytes> for Payload {
    fn from(chunk: Bytes) -> Self {
        Self(PayloadChunks::One(chunk))
    }
}

impl From<Vec<u8>> for Payload {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.bytes().eq(other.bytes())
    }
}

impl Eq for Payload {}

/// Appends prefix and head of a frame to `out`; `payload_bytes` bytes of payload must follow.
/// Returns the length of the whole frame.
///
/// # Errors
/// [`DecodeError::TooLarge`] if the frame would exceed the limits; `out` is unchanged then.
pub fn encode_frame<T: Serialize>(
    out: &mut BytesMut,
    head: &T,
    payload_bytes: usize,
) -> Result<usize, DecodeError> {
    let start = out.len();
    out.put_bytes(0, PREFIX);
    out.put_u8(FORMAT_VERSION);
    let written = postcard::serialize_with_flavor(head, BufferWriter::new(out))
        .map_err(|error| malformed_head(&error));
    let whole = out.len() - start + payload_bytes;
    let head_bytes = out.len() - start - PREFIX;
    let fits = head_bytes <= HEAD_BYTES_MAX && whole <= FRAME_BYTES_MAX;
    if written.is_err() || !fits {
        out.truncate(start);
        written?;
        return Err(DecodeError::TooLarge {
            asked: whole as u64,
        });
    }
    let lengths = ((head_bytes as u64) << 32) | (whole as u64 - 4);
    out[start..start + PREFIX].copy_from_slice(&lengths.to_le_bytes());
    Ok(whole)
}

/// Takes the first complete frame from the received bytes. Returns the result of `read` for its
/// head, and its payload; none if more bytes are needed. Copies rarely.
///
/// # Errors
/// If the next frame exceeds the limits or its lengths contradict each other. Close the connection.
pub fn next_frame<T>(
    arrived: &mut Payload,
    read: impl FnOnce(&[u8]) -> T,
) -> Result<Option<(T, Payload)>, DecodeError> {
    let Some([length, head]) = peek_prefix(arrived) else {
        return Ok(None);
    };
    let whole = u64::from(length) + 4;
    if whole > FRAME_BYTES_MAX as u64 {
        return Err(DecodeError::TooLarge { asked: whole });
    }
    if head as usize > HEAD_BYTES_MAX || u64::from(head) + 4 > u64::from(length) {
        return Err(DecodeError::Malformed {
            why: format!("a head of {head} bytes in {length}"),
        });
    }
    if (arrived.len() as u64) < whole {
        return Ok(None);
    }
    let behind = PREFIX + head as usize;
    let payload_bytes = whole as usize - behind;
    if let PayloadChunks::One(only) = &mut arrived.0 {
        // Most frames are small and share a chunk with many others.
        let made = read(&only[PREFIX..behind]);
        only.advance(behind);
        let payload = if payload_bytes == 0 {
            Payload::new()
        } else {
            only.split_to(payload_bytes).into()
        };
        return Ok(Some((made, payload)));
    }
    let made = match arrived.chunks() {
        [first, ..] if first.len() >= behind => {
            let made = read(&first[PREFIX..behind]);
            drop(arrived.split_to(behind));
            made
        }
        _ => read(&arrived.split_to(behind).into_bytes()[PREFIX..]),
    };
    Ok(Some((made, arrived.split_to(payload_bytes))))
}

/// The id of the first frame in the received bytes, as soon as it has arrived. The heads of
/// requests and replies both start with it.
pub fn peek_id(arrived: &Payload) -> Option<u64> {
    // The longest encoding of a `u64`.
    let mut id = [0xff; 10];
    let slots = id.iter_mut().zip(arrived.bytes().skip(PREFIX + 1));
    slots.for_each(|(slot, byte)| *slot = *byte);
    postcard::from_bytes(&id).ok()
}

/// Decodes a head.
///
/// # Errors
/// If it has another version, or is not exactly one `T` (W1).
pub fn decode_head<T: DeserializeOwned>(head: &[u8]) -> Result<T, DecodeError> {
    let (version, head) = head.split_first().ok_or_else(|| DecodeError::Malformed {
        why: "an empty head".to_owned(),
    })?;
    if *version != FORMAT_VERSION {
        return Err(DecodeError::Version { found: *version });
    }
    let (value, rest) = postcard::take_from_bytes(head).map_err(|error| malformed_head(&error))?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::Malformed {
            why: format!("{} bytes behind the head", rest.len()),
        })
    }
}

/// Output of postcard that appends to a buffer. Ids arrive byte by byte, so bytes are collected
/// here first.
struct BufferWriter<'a> {
    out: &'a mut BytesMut,
    collected: [u8; COLLECTED_BYTES],
    len: usize,
}

/// Enough for most heads.
const COLLECTED_BYTES: usize = 192;

impl<'a> BufferWriter<'a> {
    fn new(out: &'a mut BytesMut) -> Self {
        Self {
            out,
            collected: [0; COLLECTED_BYTES],
            len: 0,
        }
    }

    fn flush(&mut self) {
        self.out.extend_from_slice(&self.collected[..self.len]);
        self.len = 0;
    }
}

impl Flavor for BufferWriter<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, data: &[u8]) -> Result<(), Infallible> {
        if let Some(room) = self.collected.get_mut(self.len..self.len + data.len()) {
            room.copy_from_slice(data);
            self.len += data.len();
        } else {
            self.flush();
            self.out.extend_from_slice(data);
        }
        Ok(())
    }

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        if self.len == COLLECTED_BYTES {
            self.flush();
        }
        self.collected[self.len] = byte;
        self.len += 1;
        Ok(())
    }

    fn finalize(mut self) -> Result<(), Infallible> {
        self.flush();
        Ok(())
    }
}

fn malformed_head(error: &impl std::error::Error) -> DecodeError {
    DecodeError::Malformed {
        why: error.to_string(),
    }
}

/// The two lengths, once they have arrived.
fn peek_prefix(arrived: &Payload) -> Option<[u32; 2]> {
    if arrived.len() < PREFIX {
        return None;
    }
    let mut prefix = [0; PREFIX];
    if let Some(whole) = arrived
        .chunks()
        .first()
        .and_then(|chunk| chunk.first_chunk())
    {
        prefix = *whole;
    } else {
        let slots = prefix.iter_mut().zip(arrived.bytes());
        slots.for_each(|(slot, byte)| *slot = *byte);
    }
    let both = u64::from_le_bytes(prefix);
    Some([both as u32, (both >> 32) as u32])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Frame, ReplyHead, RequestHead};

    fn wire(frame: &Frame) -> Vec<u8> {
        let mut out = BytesMut::new();
        frame.encode_head(&mut out);
        let mut bytes = out.to_vec();
        frame
            .payload
            .chunks()
            .iter()
            .for_each(|chunk| bytes.extend_from_slice(chunk));
        bytes
    }

    proptest! {
        /// W1: frames survive any division into chunks.
        #[test]
        fn frames_survive_any_chunking(
            bodies in prop::collection::vec((any::<u64>(), prop::collection::vec(any::<u8>(), 0..50)), 1..5),
            cut in 1_usize..40,
        ) {
            let frames: Vec<Frame> =
                bodies.iter().map(|(head, body)| Frame::new(head, body.clone().into()).unwrap()).collect();
            for (frame, (head, _)) in frames.iter().zip(&bodies) {
                let expected = postcard::serialize_with_flavor(head, vec![FORMAT_VERSION]).unwrap();
                prop_assert_eq!(&frame.head[..], &expected[..]);
            }
            let bytes: Vec<u8> = frames.iter().flat_map(wire).collect();
            let mut direct = BytesMut::new();
            for (head, body) in &bodies {
                let before = direct.len();
                let whole = encode_frame(&mut direct, head, body.len()).unwrap();
                direct.put_slice(body);
                prop_assert_eq!(direct.len() - before, whole);
            }
            prop_assert_eq!(&direct[..], &bytes[..]);

            let mut arrived = Payload::new();
            let mut out = vec![];
            for chunk in bytes.chunks(cut) {
                arrived.push(Bytes::copy_from_slice(chunk));
                while let Some(frame) = Frame::take_from(&mut arrived).unwrap() {
                    out.push(frame);
                }
            }
            prop_assert_eq!(out, frames);
            prop_assert!(arrived.is_empty());
        }

        /// W1.
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut arrived = Payload::from(bytes.clone());
            while let Ok(Some(frame)) = Frame::take_from(&mut arrived) {
                let _ = frame.decode::<RequestHead>();
            }
            let mut head = vec![FORMAT_VERSION];
            head.extend(bytes);
            let frame = Frame { head: head.into(), payload: Payload::new() };
            let _ = frame.decode::<RequestHead>();
            let _ = frame.decode::<ReplyHead>();
        }
    }

    #[test]
    fn a_frame_length_of_4_gib_is_refused_before_any_memory_is_set_aside() {
        let mut arrived = Payload::from(vec![0xff; 8]);
        assert!(matches!(
            Frame::take_from(&mut arrived),
            Err(DecodeError::TooLarge { .. })
        ));
        let mut arrived = Payload::from(vec![16, 0, 0, 0, 0xff, 0xff, 0, 0]);
        assert!(matches!(
            Frame::take_from(&mut arrived),
            Err(DecodeError::Malformed { .. })
        ));
    }

    #[test]
    fn a_frame_over_the_limit_is_not_begun() {
        let mut out = BytesMut::from(&b"before"[..]);
        let refused = encode_frame(&mut out, &7_u64, FRAME_BYTES_MAX);
        assert!(matches!(refused, Err(DecodeError::TooLarge { .. })));
        assert_eq!(&out[..], b"before");
    }

    #[test]
    fn another_version_is_named() {
        let frame = Frame {
            head: Bytes::from_static(&[9, 0]),
            payload: Payload::new(),
        };
        assert_eq!(
            frame.decode::<u64>(),
            Err(DecodeError::Version { found: 9 })
        );
    }
}
