//! Frames of the bare servers: a minimal request protocol.
//!
//! ```text
//! request │ u64 id │ u32 bytes behind │ u32 bytes wanted back │ what is behind │
//! answer  │ u64 id │ what is wanted back, the 8 of the id counted │
//! ```

use bytes::{BufMut, BytesMut};

/// Bytes of a request without payload.
pub(super) const HEAD: usize = 16;
/// Bytes of the shortest answer: its id.
pub(super) const ID: usize = 8;
const FRAME_MAX: usize = 64 << 20;

pub(super) fn put_head(out: &mut BytesMut, id: u64, behind: usize, answered: u32) {
    out.put_u64_le(id);
    out.put_u32_le(behind as u32);
    out.put_u32_le(answered);
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

pub(super) struct BareRequest<'a> {
    pub(super) id: u64,
    pub(super) answered: u32,
    pub(super) behind: &'a [u8],
}

impl<'a> BareRequest<'a> {
    pub(super) fn of(frame: &'a [u8]) -> Self {
        Self {
            id: u64_at(frame, 0),
            answered: u32_at(frame, 12),
            behind: &frame[HEAD..],
        }
    }
}

/// Length of the request at the start of the buffer; `None` if its head is incomplete.
pub(super) fn request_bytes(start: &[u8]) -> Option<usize> {
    (start.len() >= HEAD).then(|| HEAD + u32_at(start, 8) as usize)
}

/// Splits a byte stream into frames. Frames that lie in one chunk are not copied.
#[derive(Debug, Default)]
pub(super) struct FrameSplitter {
    begun: Vec<u8>,
}

impl FrameSplitter {
    /// Calls `take` with every frame that `chunk` completes.
    ///
    /// # Errors
    /// If a frame is too long.
    pub(super) fn feed(
        &mut self,
        chunk: &[u8],
        length: impl Fn(&[u8]) -> Option<usize>,
        mut take: impl FnMut(&[u8]),
    ) -> Result<(), String> {
        let mut begun = std::mem::take(&mut self.begun);
        let mut rest = if begun.is_empty() {
            chunk
        } else {
            begun.extend_from_slice(chunk);
            &begun
        };
        while let Some(bytes) = length(rest) {
            if bytes > FRAME_MAX {
                return Err(format!("a frame of {bytes} bytes"));
            }
            if rest.len() < bytes {
                break;
            }
            let (frame, behind) = rest.split_at(bytes);
            take(frame);
            rest = behind;
        }
        self.begun = rest.to_vec();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame lost or duplicated between two chunks would distort the baseline.
    #[test]
    fn frames_come_out_as_they_went_in_however_they_are_cut() {
        let mut bytes = BytesMut::new();
        for id in 0..50_u64 {
            put_head(&mut bytes, id, id as usize, 8);
            bytes.put_bytes(id as u8, id as usize);
        }
        for step in [1, 7, 16, 33, 10_000] {
            let mut cutter = FrameSplitter::default();
            let mut ids = vec![];
            for chunk in bytes.chunks(step) {
                let take = |frame: &[u8]| {
                    let asked = BareRequest::of(frame);
                    assert!(asked.behind.iter().all(|byte| u64::from(*byte) == asked.id));
                    assert_eq!(asked.behind.len() as u64, asked.id);
                    ids.push(asked.id);
                };
                cutter.feed(chunk, request_bytes, take).unwrap();
            }
            assert_eq!(ids, (0..50).collect::<Vec<_>>());
            assert!(cutter.begun.is_empty());
        }
    }
}
