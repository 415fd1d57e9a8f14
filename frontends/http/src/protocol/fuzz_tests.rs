//! Feeds each decoder with seeded mutations of valid input. None may panic, or take memory out of
//! proportion to its input.

use std::panic::catch_unwind;

use milonga_host::Random;
use milonga_wire::limits::BATCH_RECORDS_MAX;

use super::request::{AppendRequest, FollowRequest, ReadRequest, decode_cursor_move, decode_stamp};

const SEEDS: u64 = 5_000;
/// An empty line takes a handle of 32 bytes, in a vector that is copied into one of twice its size.
const MEMORY_PER_BYTE: u64 = 96;
const MEMORY_BASE_BYTES: u64 = 1 << 10;
const NUMBERS: [u64; 5] = [0, u32::MAX as u64, 1 << 53, i64::MAX as u64, u64::MAX];

fn mutated(sample: &str, random: &Random) -> Vec<u8> {
    let below = |limit: usize| random.below(limit as u64) as usize;
    let mut input = sample.as_bytes().to_vec();
    for _ in 0..=below(3) {
        let start = below(input.len() + 1);
        let end = input.len().min(start + below(2 << below(4)));
        let new = match below(5) {
            0 => vec![],
            1 => vec![random.next() as u8],
            2 => vec![sample.as_bytes()[below(sample.len())]],
            3 => NUMBERS[below(NUMBERS.len())].to_string().into_bytes(),
            _ => input[start..end].repeat(below(100)),
        };
        input.splice(start..end, new);
    }
    input
}

/// `decode` returns true for valid input.
fn fuzz(sample: &str, decode: fn(&[u8]) -> bool) {
    assert!(decode(sample.as_bytes()), "{sample}");
    let mut valid = 0;
    for seed in 0..SEEDS {
        let input = mutated(sample, &Random::seeded(seed));
        let memory = allocation_counter::measure(|| {
            let decoded = catch_unwind(|| decode(&input));
            valid += u64::from(decoded.unwrap_or_else(|_| panic!("seed {seed}")));
        });
        let allowed = MEMORY_BASE_BYTES + MEMORY_PER_BYTE * input.len() as u64;
        assert!(memory.bytes_max <= allowed, "seed {seed}: {memory:?}");
    }
    assert!(valid > SEEDS / 100, "only {valid} were valid");
}

#[test]
fn mutated_queries_take_bounded_memory() {
    fuzz("stream=caf%C3%A9&stream=a+b&lines=true", |query| {
        AppendRequest::decode(Some(&String::from_utf8_lossy(query))).is_ok()
    });
    fuzz(
        "from=7&to=90&limit=5&stream=00112233445566778899aabbccddeeff",
        |query| {
            ReadRequest::decode(Some(&String::from_utf8_lossy(query)))
                .inspect(|read| assert!((1..=1_000).contains(&read.limit)))
                .inspect(|read| assert!(read.span.start <= read.span.end))
                .is_ok()
        },
    );
    fuzz("from=7&stream=orders", |query| {
        FollowRequest::decode(Some(&String::from_utf8_lossy(query)), None).is_ok()
    });
}

#[test]
fn mutated_event_ids_take_bounded_memory() {
    fuzz("-1", |id| FollowRequest::decode(None, Some(id)).is_ok());
}

#[test]
fn mutated_bodies_take_bounded_memory() {
    fuzz(r#"{"position": 8, "version": 3}"#, |body| {
        decode_cursor_move(body).is_ok()
    });
    fuzz("first\n\nthird\r\n", |body| {
        let request = AppendRequest::decode(Some("lines=true")).unwrap();
        let lines = request.records(body.to_vec().into()).unwrap();
        if let Ok(text) = str::from_utf8(body) {
            assert!(lines.into_iter().eq(text.lines()));
        }
        true
    });
}

/// The answer has an outcome for each record that the stamp names.
#[test]
fn mutated_stamps_name_one_batch_at_most() {
    let sample = "00112233445566778899aabbccddeeff-5.2@1:70+300/0@2:400>20/300,9";
    fuzz(sample, |text| {
        let Ok(saved) = decode_stamp(&String::from_utf8_lossy(text)) else {
            return false;
        };
        let records: u32 = saved.placed.iter().map(|placed| placed.count).sum();
        assert!(records <= BATCH_RECORDS_MAX);
        true
    });
}
