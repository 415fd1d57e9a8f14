//! The decoders of bytes that clients send, for fuzzers. Pure.
//!
//! The tests of this file and libFuzzer (`tests/fuzz`) feed the same functions, and check that no
//! input causes a panic or takes more memory than its decoder declares (KAFKA-1).

use bytes::Bytes;
use milonga_store::topics::groups::consumer_protocol::ConsumerSubscription;
use milonga_store::topics::records::batch::{self, BatchHeader, BatchLimits, BatchRules};
use milonga_store::topics::records::compression;

use crate::protocol::request::RequestFrame;

/// Memory for each byte of input. An element of a few bytes becomes a struct, in a growing vector.
const EXPANSION_MAX: u64 = 64;
/// Memory for the output of all frames and of the last one, and for a window, as each grows.
const DECOMPRESSION_BYTES_MAX: u64 = 8 * compression::BYTES_MAX;

/// A decoder under test.
pub struct Decoder {
    /// The name by which a fuzzer selects it.
    pub name: &'static str,
    /// Decodes any bytes, and returns true if they were valid. Panics if an invariant is violated.
    pub read: fn(&[u8]) -> bool,
    /// Memory that it may take however short its input is.
    fixed_bytes: u64,
}

impl Decoder {
    /// Returns the most bytes that [`Decoder::read`] may hold at one time for this input.
    pub fn memory_bytes_max(&self, input: &[u8]) -> u64 {
        self.fixed_bytes + EXPANSION_MAX * input.len() as u64
    }
}

/// All decoders of bytes from Kafka's clients.
pub const DECODERS: [Decoder; 5] = [REQUESTS, SUBSCRIPTIONS, PLAIN_BATCHES, BATCHES, COMPRESSION];

const REQUESTS: Decoder = Decoder {
    name: "requests",
    read: read_request,
    fixed_bytes: 4 << 10,
};
const SUBSCRIPTIONS: Decoder = Decoder {
    name: "subscriptions",
    read: read_subscription,
    fixed_bytes: 4 << 10,
};
const PLAIN_BATCHES: Decoder = Decoder {
    name: "plain-batches",
    read: read_plain_batch,
    fixed_bytes: 4 << 10,
};
const BATCHES: Decoder = Decoder {
    name: "batches",
    read: read_batch,
    fixed_bytes: DECOMPRESSION_BYTES_MAX,
};
const COMPRESSION: Decoder = Decoder {
    name: "compression",
    read: read_compressed,
    fixed_bytes: DECOMPRESSION_BYTES_MAX,
};

/// A request that was decoded and encoded once does not change in a second round.
fn read_request(input: &[u8]) -> bool {
    let Ok(frame) = RequestFrame::parse(Bytes::copy_from_slice(input), "fuzzer") else {
        return false;
    };
    let [transcode, _] = frame.header.api.transcoders();
    let Ok(encoded) = transcode(frame.body.into_rest(), frame.header) else {
        return false;
    };
    assert_eq!(transcode(encoded.clone(), frame.header), Ok(encoded));
    true
}

fn read_subscription(input: &[u8]) -> bool {
    ConsumerSubscription::parse(Bytes::copy_from_slice(input)).is_ok()
}

/// Leaves out compressed batches, whose larger allowance would hide a fault with the others.
fn read_plain_batch(input: &[u8]) -> bool {
    let header = BatchHeader::parse(&batch::with_checksum(input));
    !header.is_some_and(|header| header.is_compressed()) && read_batch(input)
}

/// Takes a batch through a write, a fetch, a search and a compaction. The input is its checksummed
/// part, since a fuzzer would not get past the checksum.
fn read_batch(input: &[u8]) -> bool {
    let lenient = BatchRules {
        allows_transaction: true,
        ..BatchRules::default()
    };
    let limits = BatchLimits {
        sets_append_time: false,
        needs_keys: true,
        bytes_max: Some(1 << 20),
        record_bytes_max: Some(1_000),
        before_max_ms: Some(1_000),
        after_max_ms: Some(1_000),
    };
    let sent = batch::with_checksum(input);
    let _ = lenient.prepare(&Bytes::copy_from_slice(input));
    let _ = BatchRules { limits, ..lenient }.prepare(&sent);
    let Ok(stored) = lenient.prepare(&sent) else {
        return false;
    };
    let header = BatchHeader::parse(&stored).expect("an accepted batch has a header");
    let _ = header.last_sequence();
    assert_eq!(
        batch::with_offsets([(7, &stored)].into_iter())
            .concat()
            .len(),
        sent.len()
    );
    let _ = batch::first_since(&stored, header.latest_ms, 0);
    if let Some(unpacked) = batch::unpack(&stored)
        && let Some(records) = batch::keyed_records(&header, &unpacked)
    {
        assert!(BatchHeader::parse(&batch::retain(&stored, &records[..1])).is_some());
    }
    true
}

/// The first byte selects the method.
fn read_compressed(input: &[u8]) -> bool {
    let Some((&method, records)) = input.split_first() else {
        return false;
    };
    compression::is_plausible(method.into(), records)
        && compression::decompress(method.into(), records).is_some()
}

#[cfg(test)]
pub(crate) mod tests {
    use milonga_host::Random;
    use milonga_store::topics::records::batch::testing::compress_in_all_ways;
    use milonga_store::topics::records::batch::{HEADER_BYTES, TopicRecord, UNCHECKED_BYTES};

    use super::*;
    use crate::protocol::request::tests::exchanges;

    /// Changes, inserts or removes a few bytes.
    pub(crate) fn mutate(input: &mut Vec<u8>, random: &Random) {
        let below = |limit: usize| random.below(limit as u64) as usize;
        // Early places are likelier, since most lengths are there.
        let start = below(below(input.len() + 1) + 1);
        let end = input.len().min(start + 1 + below(4));
        match below(9) {
            0 => input.truncate(start),
            1 => drop(input.drain(start..end)),
            2 => input.insert(start, random.next() as u8),
            3 => input.extend_from_within(start..),
            4 => drop(input.splice(start..start, vec![0xff; end - start])),
            5 | 6 => input[start..end].fill([0, 1, 0x7f, 0x80, 0xff][below(5)]),
            _ => input[start..end].fill_with(|| random.next() as u8),
        }
    }

    /// Feeds a decoder with mutations of valid samples, one for each seed.
    fn fuzz(decoder: &Decoder, samples: &[Vec<u8>], seeds: u64) {
        assert!(samples.iter().all(|sample| (decoder.read)(sample)));
        let mut valid = 0;
        for (seed, sample) in (0..seeds).zip(samples.iter().cycle()) {
            let random = Random::seeded(seed);
            let mut input = sample.clone();
            for _ in 0..=random.below(3) {
                mutate(&mut input, &random);
            }
            let memory = allocation_counter::measure(|| {
                let read = std::panic::catch_unwind(|| (decoder.read)(&input));
                valid += u64::from(read.unwrap_or_else(|_| panic!("seed {seed}")));
            });
            assert!(
                memory.bytes_max <= decoder.memory_bytes_max(&input),
                "seed {seed}: {memory:?}"
            );
        }
        assert!((seeds / 100..seeds).contains(&valid), "{valid} were valid");
    }

    fn plain_batch() -> Bytes {
        let with_header = TopicRecord {
            headers: vec![("name".to_owned(), "value".into())],
            time_ms: 500,
            ..TopicRecord::new("key", "again and ".repeat(8))
        };
        batch::of_records(&[
            TopicRecord::new("k", "v"),
            with_header,
            TopicRecord::default(),
        ])
    }

    #[test]
    fn mutated_requests_take_bounded_memory() {
        let samples: Vec<_> = exchanges().map(|(request, _)| request.to_vec()).collect();
        fuzz(&REQUESTS, &samples, 20_000);
    }

    #[test]
    fn mutated_subscriptions_take_bounded_memory() {
        let sample = b"\0\0\0\0\0\x02\0\x01t\0\x05sales\0\0\0\0".to_vec();
        fuzz(&SUBSCRIPTIONS, &[sample], 2_000);
    }

    #[test]
    fn mutated_batches_take_bounded_memory() {
        let plain = plain_batch();
        fuzz(&PLAIN_BATCHES, &[plain[UNCHECKED_BYTES..].to_vec()], 5_000);

        let compressed = compress_in_all_ways(&plain[HEADER_BYTES..]).map(|(method, records)| {
            [
                &[0, method],
                &plain[UNCHECKED_BYTES + 2..HEADER_BYTES],
                &records,
            ]
            .concat()
        });
        fuzz(&BATCHES, &compressed, 1_000);
    }

    #[test]
    fn mutated_compressed_records_take_bounded_memory() {
        let samples = compress_in_all_ways(&plain_batch().repeat(3))
            .map(|(method, records)| [vec![method], records].concat());
        fuzz(&COMPRESSION, &samples, 5_000);
    }
}
