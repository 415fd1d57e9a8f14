//! Compressed batches. They are stored as produced, and decompressed only to check their keys or
//! times, to search them, or to compact them. Pure.

use std::io::{Read, Write};

use ruzstd::decoding::StreamingDecoder;

/// Decompressed bytes of one batch. A larger one stays as it is.
pub const BYTES_MAX: u64 = 16 << 20;
/// Frames of one batch. Clients write one; each takes up to 4 MiB of memory for a while, however
/// small it is.
const FRAMES_MAX: usize = 16;
/// Magic of the snappy framing of Java's clients: blocks, each prefixed with its length.
pub(crate) const SNAPPY_BLOCKS: &[u8] = b"\x82SNAPPY\0";
const SNAPPY_HEADER_BYTES: usize = 16;

/// Number of gzip in the attributes of a batch: the one method that every client has.
pub(crate) const GZIP: i16 = 1;

/// Decompresses the records of a batch; `None` if that fails, or if they are too large.
pub fn decompress(method: i16, records: &[u8]) -> Option<Vec<u8>> {
    match method {
        0 => Some(records.to_vec()),
        GZIP => read(flate2::read::MultiGzDecoder::new(records)),
        2 => match records.strip_prefix(SNAPPY_BLOCKS) {
            Some(_) => snappy_blocks(records.get(SNAPPY_HEADER_BYTES..)?),
            None => snappy(records),
        },
        3 => frames(records, |rest| {
            read(lz4_flex::frame::FrameDecoder::new(rest))
        }),
        4 => frames(records, |rest| {
            read(StreamingDecoder::new_with_max_window_size(rest, BYTES_MAX).ok()?)
        }),
        _ => None,
    }
}

/// True if records may be compressed with a method: they begin with its magic.
pub fn is_plausible(method: i16, records: &[u8]) -> bool {
    match method {
        0 => true,
        GZIP => records.starts_with(b"\x1f\x8b"),
        // Snappy has no magic, only a length prefix.
        2 => !records.is_empty() && snap::raw::decompress_len(records).is_ok(),
        3 => records.starts_with(b"\x04\x22\x4d\x18"),
        4 => records.starts_with(b"\x28\xb5\x2f\xfd"),
        _ => false,
    }
}

/// Compresses the records of a batch with gzip.
pub fn gzip(records: &[u8]) -> Vec<u8> {
    let mut to = flate2::write::GzEncoder::new(vec![], flate2::Compression::default());
    let written = to.write_all(records).and_then(|()| to.finish());
    written.expect("memory can be written to")
}

fn read(from: impl Read) -> Option<Vec<u8>> {
    let mut records = vec![];
    let bytes = from.take(BYTES_MAX + 1).read_to_end(&mut records).ok()?;
    (bytes as u64 <= BYTES_MAX).then_some(records)
}

/// Decompresses one frame after the other: their decoders stop at the end of each.
fn frames<'a>(
    mut rest: &'a [u8],
    decompress: impl Fn(&mut &'a [u8]) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    let mut records = vec![];
    for _ in 0..FRAMES_MAX {
        records.extend(decompress(&mut rest)?);
        if records.len() as u64 > BYTES_MAX {
            return None;
        }
        if rest.is_empty() {
            return Some(records);
        }
    }
    None
}

fn snappy(block: &[u8]) -> Option<Vec<u8>> {
    let bytes = snap::raw::decompress_len(block).ok()?;
    let fits = bytes as u64 <= BYTES_MAX;
    let records = fits.then(|| snap::raw::Decoder::new().decompress_vec(block));
    records?.ok()
}

fn snappy_blocks(mut blocks: &[u8]) -> Option<Vec<u8>> {
    let mut records = vec![];
    while let Some((length, rest)) = blocks.split_first_chunk() {
        let (block, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        records.extend(snappy(block)?);
        if records.len() as u64 > BYTES_MAX {
            return None;
        }
        blocks = rest;
    }
    blocks.is_empty().then_some(records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::records::batch::testing::compress_in_all_ways;

    #[test]
    fn each_method_gives_back_what_was_compressed() {
        let records = b"the same again, the same again, the same again".repeat(50);
        let [others @ .., (_, blocks)] = compress_in_all_ways(&records);
        for (method, compressed) in others {
            let method = i16::from(method);
            assert!(compressed.len() < records.len());
            assert_eq!(decompress(method, &compressed).as_ref(), Some(&records));
            assert_eq!(decompress(method, b"neither of them"), None);
            assert!(is_plausible(method, &compressed) && !is_plausible(method, b""));
            if method != 2 {
                let twice = decompress(method, &compressed.repeat(2));
                assert_eq!(twice, Some(records.repeat(2)), "{method}");
                let garbage = [&compressed[..], b"garbage"].concat();
                assert_eq!(decompress(method, &garbage), None, "{method}");
            }
        }
        assert_eq!(decompress(2, &blocks).as_ref(), Some(&records));
        assert_eq!(decompress(2, &blocks[..blocks.len() - 1]), None);
        assert_eq!(decompress(5, &records), None);
        assert!(is_plausible(2, &blocks) && !is_plausible(5, &records));
    }

    #[test]
    fn a_batch_cannot_make_its_decoder_large() {
        let one = |window| [b"\x28\xb5\x2f\xfd\0", &[window][..], b"\x19\0\0one"].concat();
        assert_eq!(decompress(4, &one(0)), Some(b"one".to_vec()));
        // A window of 16 MiB, and one that is an eighth larger.
        assert_eq!(decompress(4, &one(14 << 3)), Some(b"one".to_vec()));
        assert_eq!(decompress(4, &one(14 << 3 | 1)), None);
        let many = one(0).repeat(FRAMES_MAX);
        assert_eq!(decompress(4, &many), Some(b"one".repeat(FRAMES_MAX)));
        assert_eq!(decompress(4, &[many, one(0)].concat()), None);
    }

    #[test]
    fn a_small_batch_cannot_fill_the_memory() {
        let large = gzip(&vec![0; BYTES_MAX as usize + 1]);
        assert!(large.len() < 100_000);
        assert_eq!(decompress(GZIP, &large), None);
    }
}
