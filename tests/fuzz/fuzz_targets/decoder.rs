//! Fuzz target for the decoder that `DECODER` names: see tests/README.md.

#![no_main]

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use tests::decoders::{Decoder, named};

fuzz_target!(|bytes: &[u8]| {
    static DECODER: OnceLock<&'static Decoder> = OnceLock::new();
    let decoder = DECODER.get_or_init(|| {
        let name = std::env::var("DECODER").expect("DECODER names the decoder");
        named(&name).expect("there is a decoder of that name")
    });
    let _ = (decoder.read)(bytes);
});
