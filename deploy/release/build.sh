#!/bin/sh
# Builds a release: an archive with the program, its manual pages and documentation, a Debian
# package, a bill of materials, and checksums.
#
#   deploy/release/build.sh [DIR]        # DIR: output folder, by default `target/packages`
#
# Needs Rust, the tools of `optimise.sh`, and: cargo install --locked cargo-deb cargo-cyclonedx
set -eu
cd "$(dirname "$0")/../.."
to=${1:-target/packages}
assets=target/shipped
version=$(cargo pkgid -p milonga | sed 's/.*[#@]//')
machine=$(uname -m)
name=milonga-$version-$machine-linux

program=$(deploy/release/optimise.sh)
files=$assets/$name
rm -rf "$assets" "$to"
mkdir -p "$to" "$files/man" "$files/completions"
strip -o "$files/milonga" "$program"
"$files/milonga" man "$files/man" >/dev/null
for shell in bash zsh fish; do
    "$files/milonga" completions "$shell" >"$files/completions/milonga.$shell"
done
cp -R LICENSE-* README.md CHANGELOG.md docs deploy/systemd "$files"

# Reproducible: the same files make the same archive.
date=$(git log -1 --format=%ct 2>/dev/null || echo 0)
tar -C "$assets" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$date" -c "$name" | gzip -n >"$to/$name.tar.gz"

ln -sfn "$name" "$assets/milonga"
SOURCE_DATE_EPOCH=$date cargo deb --no-build --no-strip -p milonga --output "$to/" >/dev/null

cargo cyclonedx --quiet --manifest-path milonga/Cargo.toml --format json --override-filename release
mv milonga/release.json "$to/$name.cdx.json"
find . -path ./target -prune -o -name release.json -exec rm {} +

(cd "$to" && sha256sum -- * >SHA256SUMS && cat SHA256SUMS)
