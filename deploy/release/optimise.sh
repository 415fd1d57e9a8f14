#!/bin/sh
# Builds the static program with profile-guided optimisation, and prints its path: once with counters,
# which `train.sh` fills, and once more with their profile.
#
# Needs llvm-profdata of the compiler's LLVM version, from `rustup component add llvm-tools` or in the
# path, and on Debian: apt install curl nghttp2-client kcat
set -eu
cd "$(dirname "$0")/../.."
PATH=$(rustc --print target-libdir)/../bin:$PATH
missing() {
    echo "error: $1 is missing; the top of $0 says how to install it" >&2
    exit 1
}
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
llvm-profdata --version 2>/dev/null | grep -q "version $llvm\." || missing "llvm-profdata $llvm"
for tool in curl h2load kcat; do
    command -v "$tool" >/dev/null || missing "$tool"
done
counts=$(realpath -m "${CARGO_TARGET_DIR:-target}/profile")
case $counts in *[[:space:]]*)
    echo "error: $counts has a blank, which compiler flags cannot; set CARGO_TARGET_DIR" >&2
    exit 1
    ;;
esac
rm -rf "$counts"

program=$(deploy/image/static.sh -C profile-generate)
LLVM_PROFILE_FILE=$counts/%m.profraw deploy/release/train.sh "$program"
llvm-profdata merge -o "$counts/merged" "$counts"/*.profraw
deploy/image/static.sh -C "profile-use=$counts/merged"
