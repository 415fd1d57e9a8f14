#!/usr/bin/env bash
# Tests an upgrade and a downgrade under load, between this checkout and another revision: machines
# and separate servers run with both builds, on each other's files.
#
#   deploy/upgrade.sh [REVISION]
#
# The default is the last release with other code than this checkout. A release is the commit that
# added its files to tests/golden, so a clone needs its history, but no tags.
#
# The program of that revision is built once for all clones, and kept in ~/.cache/milonga-upgrade.
set -euo pipefail
cd "$(dirname "$0")/.."

last_release() {
    for release in $(git log --diff-filter=A --format=%H -- 'tests/golden/*/answers.json'); do
        if ! git diff --quiet "$release" -- '*/src/*' Cargo.lock; then
            echo "$release"
            return
        fi
    done
}

revision=${1:-$(last_release)}
if [ -z "$revision" ]; then
    echo "skipped: the history of this clone has no release with other code"
    exit
fi
cache=${XDG_CACHE_HOME:-$HOME/.cache}/milonga-upgrade
other=$cache/milonga-$(git rev-parse "$revision^{commit}")
if [ ! -x "$other" ]; then
    mkdir -p "$cache"
    sources=$(mktemp -d -p "$cache")
    trap 'rm -rf "$sources"' EXIT
    git archive "$revision" | tar -x -C "$sources"
    # A newer clippy may dislike the code of an old release.
    (cd "$sources" && RUSTC_WORKSPACE_WRAPPER='' cargo build --locked -p milonga --target-dir target)
    mv "$sources/target/debug/milonga" "$other"
fi
MILONGA_OTHER_BUILD=$other cargo test --locked -p milonga --test cluster upgraded_and_taken_back -- --ignored
