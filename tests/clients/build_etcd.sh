#!/usr/bin/env bash
# Builds etcd's server from its Go module, as FOLDER/etcd: build_etcd.sh FOLDER
set -euo pipefail

mkdir -p "$1"
cd "$1"
cat >main.go <<'SOURCE'
package main
import ("os"; "go.etcd.io/etcd/server/v3/etcdmain")
func main() { etcdmain.Main(os.Args) }
SOURCE
printf 'module etcd\ngo 1.26\n' >go.mod
go get go.etcd.io/etcd/server/v3@v3.7.4
go build -mod=mod -o etcd .
