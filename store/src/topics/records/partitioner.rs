//! The choice of a partition for a record, as Kafka's Java client makes it. Pure.

use crate::topics::records::batch::TopicRecord;

/// The partition, of `count`, that a record belongs to.
pub fn partition_of(record: &TopicRecord, count: usize) -> usize {
    let key = record.key.as_ref().or(record.value.as_ref());
    let hash = murmur2(key.map_or(&[], |key| key)) & 0x7fff_ffff;
    hash as usize % count
}

/// The hash by which Kafka's Java client chooses the partition of a key.
///
/// Source: Austin Appleby's `MurmurHash2`, with Kafka's seed.
pub fn murmur2(bytes: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const FACTOR: u32 = 0x5bd1_e995;
    let mix = |word: u32| {
        let word = word.wrapping_mul(FACTOR);
        (word ^ (word >> 24)).wrapping_mul(FACTOR)
    };

    let (words, rest) = bytes.as_chunks::<4>();
    let mut hash = SEED ^ bytes.len() as u32;
    for word in words {
        hash = hash.wrapping_mul(FACTOR) ^ mix(u32::from_le_bytes(*word));
    }
    if !rest.is_empty() {
        let last = (0..)
            .zip(rest)
            .fold(0, |all, (at, byte)| all | u32::from(*byte) << (8 * at));
        hash = (hash ^ last).wrapping_mul(FACTOR);
    }

    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Known answers of Kafka's own function.
    #[test]
    fn keys_are_hashed_as_by_the_java_client() {
        let known = [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            (
                "lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8",
                -58_897_971,
            ),
            ("abc", 479_470_107),
        ];
        for (key, hash) in known {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
        }
    }
}
