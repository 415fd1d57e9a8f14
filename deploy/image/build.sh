#!/bin/sh
# Builds an image that contains only the program and the root certificates of this machine, without a
# registry, with podman or docker. MILONGA names a static program to use, such as that of the archive.
#
#   deploy/image/build.sh [NAME]
#
# Tested with podman 4.3, not with docker.
set -eu
name=${1:-milonga:latest}
program=${MILONGA:+$(realpath "$MILONGA")}
cd "$(dirname "$0")/../.."
[ -n "$program" ] || program=$(deploy/image/static.sh)
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir "$root/data" "$root/tmp"
strip -o "$root/milonga" "$program"
# For HTTPS to object stores, and to the issuers of bearer tokens.
install -D -m 644 "${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}" "$root/etc/ssl/certs/ca-certificates.crt"
chmod 755 "$root"
for tool in podman docker; do
    if command -v "$tool" >/dev/null; then
        tar -C "$root" --owner=0 --group=0 -c . | "$tool" import --change 'ENTRYPOINT ["/milonga"]' --change 'WORKDIR /data' - "$name"
        exit
    fi
done
echo "neither podman nor docker is installed" >&2
exit 1
