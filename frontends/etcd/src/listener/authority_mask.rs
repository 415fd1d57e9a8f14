//! Masks the `:authority` of HTTP/2 requests.
//!
//! etcd ignores that header, and its clients send all kinds of things in it: gRPC for C++ and
//! Python a list of addresses, the client for Go 3.5.0 `#initially=[…]`. The HTTP/2 library refuses
//! whatever is not a host. So the value is overwritten with letters before the library reads it. It
//! keeps its length, encoded and decoded, so frames and the table of headers stay as the client has
//! them. Bytes that are not understood pass unchanged, for the library to judge.
//!
//! Source: RFC 9113, "Frame Format" and "HEADERS"; RFC 7541, "Binary Format" and "Huffman Code".

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, join, split};
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// Largest frame that the server accepts.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
/// Flags of a frame with headers, and the bytes that each puts before them.
const PADDED: (u8, usize) = (0x08, 1);
const PRIORITY: (u8, usize) = (0x20, 5);
/// The header's name, and its index in the static table.
const AUTHORITY: (&[u8], usize) = (b":authority", 1);
/// For Huffman codes of 1 to 15 bits, the value behind the highest one. Longer codes are not ASCII,
/// or a backslash.
const CODE_ENDS: [u16; 15] = [
    0, 0, 0, 0, 10, 46, 124, 254, 0, 1_021, 2_045, 4_092, 8_190, 16_382, 32_767,
];
/// The codes of `a`, `b`, `j` and `X`, which have 5 to 8 bits.
const LETTERS: [u8; 4] = [0b0_0011, 0b10_0011, 0b111_0100, 0b1111_1100];

/// A client's connection, whose requests have a valid `:authority` if they are HTTP/2.
pub(super) fn with_masked_authority(
    stream: impl AsyncRead + AsyncWrite,
) -> impl AsyncRead + AsyncWrite + Unpin {
    let (requests, responses) = split(stream);
    let masked = FramedRead::new(requests, AuthorityMask::default());
    join(StreamReader::new(masked), responses)
}

/// Holds back each frame with headers until it is complete and masked.
#[derive(Default)]
struct AuthorityMask {
    /// Bytes up to the next frame that was not examined; `None` until the protocol is known.
    passing: Option<u64>,
}

impl Decoder for AuthorityMask {
    type Item = BytesMut;
    type Error = io::Error;

    fn decode(&mut self, received: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        let mut end = match self.passing {
            Some(passing) => passing,
            None if received.starts_with(PREFACE) => PREFACE.len() as u64,
            None if PREFACE.starts_with(received) => return Ok(None),
            // HTTP/1.1: everything passes.
            None => u64::MAX,
        };

        let count = received.len() as u64;
        while end < count
            && let Some(bytes) = mask_frame(&mut received[end as usize..])
        {
            end += bytes as u64;
        }

        let ready = end.min(count);
        self.passing = Some(end - ready);
        Ok((ready > 0).then(|| received.split_to(ready as usize)))
    }

    fn decode_eof(&mut self, received: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        // The rest of a frame that was broken off is dropped.
        self.decode(received)
    }
}

/// Masks the frame with which `bytes` begin. Returns its size, or `None` if more bytes are needed.
fn mask_frame(bytes: &mut [u8]) -> Option<usize> {
    let (&mut [high, middle, low, kind, flags, ..], rest) =
        bytes.split_first_chunk_mut::<FRAME_HEAD_BYTES>()?;
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    if kind == HEADERS && length <= PAYLOAD_BYTES_MAX {
        let before = [PADDED, PRIORITY].map(|(flag, bytes)| bytes * usize::from(flags & flag != 0));
        if let Some(fields) = rest.get_mut(..length)?.get_mut(before.iter().sum()..) {
            mask_fields(fields);
        }
    }
    Some(FRAME_HEAD_BYTES + length)
}

/// Masks the first `:authority` that is spelled out. Later requests refer to that one by its index.
fn mask_fields(mut fields: &mut [u8]) -> Option<()> {
    loop {
        let (index_bits, is_literal) = match fields.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            // A new size of the table.
            0x20.. => (5, false),
            0.. => (4, true),
        };
        let index = take_integer(&mut fields, index_bits)?;
        if !is_literal {
            continue;
        }

        let is_authority = match index {
            0 => take_string(&mut fields)?.1 == AUTHORITY.0,
            index => index == AUTHORITY.1,
        };
        match take_string(&mut fields)? {
            _ if !is_authority => {}
            (true, value) => return mask_huffman(value),
            (false, value) => {
                value.fill(b'a');
                return Some(());
            }
        }
    }
}

/// Takes an integer that begins in the lowest `bits` of a byte.
#[allow(clippy::mut_mut, reason = "it shortens the slice")]
fn take_integer(bytes: &mut &mut [u8], bits: u32) -> Option<usize> {
    let full = (1 << bits) - 1;
    let mut value = usize::from(*bytes.split_off_first_mut()?) & full;
    if value < full {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = *bytes.split_off_first_mut()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Takes a string. Returns true with it if it is in Huffman's code.
#[allow(clippy::mut_mut, reason = "it shortens the slice")]
fn take_string<'a>(bytes: &mut &'a mut [u8]) -> Option<(bool, &'a mut [u8])> {
    let is_huffman = *bytes.first()? >= 0x80;
    let length = take_integer(bytes, 7)?;
    Some((is_huffman, bytes.split_off_mut(..length)?))
}

/// Overwrites the codes in `value` with as many codes of letters, of the same length in all.
fn mask_huffman(value: &mut [u8]) -> Option<()> {
    let mut symbols = 0;
    let mut code = 0;
    let mut pending = 0;
    for at in 0..value.len() * 8 {
        code = code << 1 | u16::from(value[at / 8] >> (7 - at % 8) & 1);
        pending += 1;
        if code < *CODE_ENDS.get(pending - 1)? {
            (symbols, code, pending) = (symbols + 1, 0, 0);
        }
    }

    // The bits that are pending fill the last byte, and stay.
    let bits = value.len() * 8 - pending;
    if bits > symbols * 8 {
        return None;
    }

    let mut at = 0;
    for symbol in 0..symbols {
        let length = (bits + symbol) / symbols;
        for bit in (0..length).rev() {
            let byte = &mut value[at / 8];
            let shift = 7 - at % 8;
            *byte = *byte & !(1 << shift) | (LETTERS[length - 5] >> bit & 1) << shift;
            at += 1;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use milonga_host::Random;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// The output for bytes that arrive `step` at a time.
    fn masked(input: &[u8], step: usize) -> Vec<u8> {
        let mut mask = AuthorityMask::default();
        let mut received = BytesMut::new();
        let mut output = vec![];
        for part in input.chunks(step) {
            received.extend_from_slice(part);
            while let Some(ready) = mask.decode(&mut received).unwrap() {
                output.extend_from_slice(&ready);
            }
        }
        output
    }

    /// A message may look like headers.
    #[test]
    fn only_the_authority_changes_however_the_bytes_arrive() {
        let requests = |host: &[u8]| {
            let by_name = [b"\x40\x05:path\x03a,b\x40\x0a:authority\x03", host].concat();
            let padded = [b"\x01\0\0\0\0\x10\x3f\xe1\x1f\x83\x11\x03", host, b"\0"].concat();
            [
                PREFACE.to_vec(),
                frame(HEADERS, 4, &by_name),
                frame(0, 0, &frame(HEADERS, 4, b"\x41\x03a,b")),
                frame(HEADERS, 4 | PADDED.0 | PRIORITY.0, &padded),
            ]
            .concat()
        };
        for step in 1..150 {
            assert_eq!(masked(&requests(b"a,b"), step), requests(b"aaa"), "{step}");
        }
    }

    #[test]
    fn other_protocols_and_large_frames_are_not_held_back() {
        let large = frame(HEADERS, 4, &vec![0; PAYLOAD_BYTES_MAX + 1]);
        for input in [b"PUT /".to_vec(), [PREFACE, &large[..20]].concat()] {
            assert_eq!(masked(&input, 1), input);
        }
    }

    /// Ordinary requests in which a few parts are replaced by random bytes.
    fn mutated_requests(random: &Random) -> Vec<u8> {
        let below = |limit: usize| random.below(limit as u64) as usize;
        // The host `www.example.com` in Huffman's code.
        let coded = b"\x82\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
        let mut frames = [
            frame(HEADERS, 4, coded),
            frame(0, 0, b"a message"),
            frame(HEADERS, 4, b"\x40\x0a:authority\x04db-1"),
            frame(HEADERS, 4 | PADDED.0, b"\x01\x3f\xe1\x1f\x11\x04db-1\0"),
        ]
        .concat();
        for _ in 0..=below(4) {
            let start = below(frames.len());
            let end = frames.len().min(start + below(4));
            let count = if below(4) == 0 { below(8) } else { end - start };
            frames.splice(start..end, (0..count).map(|_| random.next() as u8));
        }
        [PREFACE, &frames].concat()
    }

    /// The mask allocates nothing itself, so its memory is what it holds back.
    #[test]
    fn mutated_requests_are_held_back_by_one_frame_at_most() {
        let long_message = frame(0, 0, &vec![0; 2 * PAYLOAD_BYTES_MAX]);
        for seed in 0..5_000 {
            let random = Random::seeded(seed);
            let mut input = mutated_requests(&random);
            let step = 1 + random.below(20) as usize;
            assert_eq!(
                masked(&input, step),
                masked(&input, input.len()),
                "seed {seed}"
            );

            input.extend_from_slice(&long_message);
            let mut received = BytesMut::from(&input[..]);
            let passed = AuthorityMask::default()
                .decode(&mut received)
                .unwrap()
                .unwrap();
            assert_eq!(passed.len() + received.len(), input.len(), "seed {seed}");
            assert!(
                received.len() < FRAME_HEAD_BYTES + PAYLOAD_BYTES_MAX,
                "seed {seed}"
            );
        }
    }

    /// Two bytes are enough for every mistake in lengths and codes.
    #[test]
    fn no_header_makes_it_panic() {
        for bytes in (0..=u16::MAX).map(u16::to_be_bytes) {
            for before in [
                &b""[..],
                b"\x41",
                b"\x41\x82",
                b"\x41\x84\xff\xf8",
                b"\x7f\xff\xff",
            ] {
                mask_fields(&mut [before, &bytes].concat());
            }
        }
    }
}
