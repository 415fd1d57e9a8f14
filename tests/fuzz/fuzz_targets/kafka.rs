//! Fuzz target for the decoder of the Kafka front end that `DECODER` names: see tests/README.md.

#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use milonga_kafka::fuzzing::{DECODERS, Decoder};

static DECODER: LazyLock<Decoder> = LazyLock::new(|| {
    let name = std::env::var("DECODER").expect("DECODER names the decoder");
    DECODERS
        .into_iter()
        .find(|decoder| decoder.name == name)
        .expect("there is a decoder of that name")
});

fuzz_target!(|bytes: &[u8]| {
    let read = DECODER.read;
    let memory = allocation_counter::measure(|| {
        read(bytes);
    });
    assert!(memory.bytes_max <= DECODER.memory_bytes_max(bytes));
});
