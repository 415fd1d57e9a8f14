//! Fuzz target for the etcd front end. The first byte selects the decoder, the second the method.

#![no_main]

#[path = "../../../frontends/etcd/tests/decoders/harness.rs"]
mod harness;

use harness::{Decoder, Harness};
use libfuzzer_sys::fuzz_target;

thread_local! {
    // Never dropped: the runtime needs other locals of the thread for that.
    static HARNESS: &'static Harness = Box::leak(Box::new(Harness::new()));
}

fuzz_target!(|bytes: &[u8]| {
    if let [decoder, method, input @ ..] = bytes {
        let decoder = Decoder::ALL[usize::from(*decoder) % Decoder::ALL.len()];
        HARNESS.with(|harness| harness.feed(decoder, usize::from(*method), input));
    }
});
