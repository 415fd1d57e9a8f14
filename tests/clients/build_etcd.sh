#!/usr/bin/env bash
# Builds etcd's server from its Go module, as FOLDER/etcd, and the named tools beside it:
#
#   build_etcd.sh FOLDER [etcdctl] [etcdutl]
set -euo pipefail

version=v3.7.5
mkdir -p "$1"
cd "$1"
printf 'module etcd\ngo 1.27\n' >go.mod
for program in server "${@:2}"; do go get "go.etcd.io/etcd/$program/v3@$version"; done
for program in server "${@:2}"; do
    go build -mod=mod -o "${program/server/etcd}" "go.etcd.io/etcd/$program/v3"
done
