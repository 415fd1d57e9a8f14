//! Fuzz target for the etcd front end. The first byte selects the decoder, the second the method.

#![no_main]

#[path = "../../../frontends/etcd/tests/decoders/harness.rs"]
mod harness;

use harness::{Decoder, Harness};
use libfuzzer_sys::fuzz_target;

/// Inputs with this first byte, or a higher one, are also sent by a writer. That is much slower.
const WRITER_FROM: u8 = 240;

thread_local! {
    // Never dropped: the runtime needs other locals of the thread for that.
    static HARNESS: &'static Harness = Box::leak(Box::new(Harness::new()));
}

fuzz_target!(|bytes: &[u8]| {
    if let [decoder, method, input @ ..] = bytes {
        let is_writer = *decoder >= WRITER_FROM;
        let decoder = Decoder::ALL[usize::from(*decoder) % Decoder::ALL.len()];
        let method = usize::from(*method);
        if HARNESS.with(|harness| harness.feed(decoder, method, input)) && is_writer {
            // In a keyspace of its own, so that one input reproduces a failure.
            Harness::new().feed_as_writer(decoder, method, input);
        }
    }
});
