#!/usr/bin/env bash
# Builds the load generator as FOLDER/load: build.sh FOLDER
set -euo pipefail

mkdir -p "$1"
cp "$(dirname "$0")"/*.go "$1"
cd "$1"
printf 'module load\ngo 1.27\n' >go.mod
go get github.com/twmb/franz-go@v1.22.6 github.com/twmb/franz-go/pkg/kadm@v1.20.1 go.etcd.io/etcd/client/v3@v3.7.5 \
    github.com/lib/pq@v1.12.3
go build -mod=mod -o load .
