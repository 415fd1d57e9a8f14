#!/bin/sh
# Prints secrets with the certificates that milonga.yaml mounts. Each kind of server gets only its
# own keys; the authority's key stays in ./certs.
#
#   milonga certs init       # once, for a new cluster
#   deploy/kubernetes/certs.sh [DIR] | kubectl -n milonga apply -f -
set -eu
dir=${1-certs}
milonga=${MILONGA:-milonga}
fail() {
    echo "$1" >&2
    exit 1
}
# Secrets of a new authority would lock a running cluster out of its volumes.
[ -s "$dir/ca.pem" ] ||
    fail "there is no authority in '$dir'; name the cluster's directory, or for a new cluster run: milonga certs init"
issue() {
    [ -e "$dir/$2.pem" ] || "$milonga" certs issue --dir "$dir" --role "$1" --name "$2" >&2
    for file in "$dir/$2.pem" "$dir/$2.key"; do
        [ -s "$file" ] && [ -r "$file" ] || fail "$file is missing, empty or unreadable"
    done
}
secret() { # name, certificates
    printf -- '---\napiVersion: v1\nkind: Secret\nmetadata: {name: milonga-%s}\ndata:\n' "$1"
    shift
    printf '  ca.pem: %s\n' "$(base64 -w 0 "$dir/ca.pem")"
    for name in "$@"; do
        printf '  %s.pem: %s\n  %s.key: %s\n' "$name" "$(base64 -w 0 "$dir/$name.pem")" "$name" "$(base64 -w 0 "$dir/$name.key")"
    done
}
for n in 0 1 2; do issue layout "layout-$n"; done
for n in 0 1; do issue sequencer "sequencer-$n"; done
for n in 0 1 2 3 4 5; do issue logunit "unit-$n"; done
issue control caretaker
issue admin admin
secret layout layout-0 layout-1 layout-2 caretaker
secret sequencer sequencer-0 sequencer-1
secret unit unit-0 unit-1 unit-2 unit-3 unit-4 unit-5
secret admin admin
