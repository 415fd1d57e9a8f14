#!/bin/sh
# Builds a static program, and prints its path. Arguments are further flags for the compiler.
set -eu
cd "$(dirname "$0")/../.."
# An older one has its lookups of names in libraries, which a static program cannot load safely.
printf 'glibc 2.34\n%s\n' "$(getconf GNU_LIBC_VERSION)" | sort --check=quiet --version-sort || {
    echo "error: a static program needs glibc 2.34 or later; build it on a newer system" >&2
    exit 1
}
target=$(rustc -vV | sed -n 's/^host: //p')
# `--target` keeps the flags from build scripts. In a root without devices, the system call is the
# only source of randomness.
RUSTFLAGS='-C target-feature=+crt-static --cfg getrandom_backend="linux_getrandom" '$* \
    cargo build --locked --profile dist -p milonga --target "$target" >&2
echo "${CARGO_TARGET_DIR:-target}/$target/dist/milonga"
