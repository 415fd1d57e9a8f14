#!/bin/sh
# Prints the changelog's section of a version. Fails unless the checkout is that release.
#
#   deploy/release/notes.sh 0.3.0
set -eu
cd "$(dirname "$0")/../.."
version=$1
fail() {
    echo "error: $1; see tests/README.md" >&2
    exit 1
}

grep -qxF "version = \"$version\"" Cargo.toml || fail "Cargo.toml has another version than $version"
[ -d "tests/golden/$version" ] || fail "$version has no golden files"
if grep -qx '## Unreleased' CHANGELOG.md; then fail "the changelog has unreleased changes"; fi

notes=$(awk -v version="$version" '/^## / { is_own = $2 == version; next } is_own' CHANGELOG.md)
[ -n "$notes" ] || fail "the changelog has no section for $version"
# The headings of a release on GitHub have no anchors.
printf '%s\n' "$notes" | sed 's|](#|](CHANGELOG.md#|g'
