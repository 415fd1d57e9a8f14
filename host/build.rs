//! Uses `cc`, so that `ring` is built with the same features of it whether or not the selected
//! packages need `zstd`. Cargo warns of a build dependency that no script names, and its own
//! remedy, `resolver.feature-unification`, needs a nightly toolchain.

use cc as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
