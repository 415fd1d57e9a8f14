#!/bin/sh
# Builds an image that contains only the program, without a registry, with podman or docker.
#
#   deploy/image/build.sh [NAME]
#
# Tested with podman 4.3, not with docker.
set -eu
name=${1:-milonga:latest}
cd "$(dirname "$0")/../.."
program=$(deploy/image/static.sh)
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir "$root/data" "$root/tmp"
strip -o "$root/milonga" "$program"
for tool in podman docker; do
    if command -v "$tool" > /dev/null; then
        tar -C "$root" --owner=0 --group=0 -c . | "$tool" import --change 'ENTRYPOINT ["/milonga"]' --change 'WORKDIR /data' - "$name"
        exit
    fi
done
echo "neither podman nor docker is installed" >&2
exit 1
