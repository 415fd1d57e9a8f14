#!/usr/bin/env bash
# Builds sarama.go, or franz-go's own tests, as FOLDER/CLIENT: build_go_client.sh FOLDER sarama|franz_go
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
printf 'module client\ngo 1.26\n' >go.mod
case $2 in
sarama)
    cp "$here/sarama.go" .
    go get github.com/IBM/sarama@v1.62.0
    go build -o sarama sarama.go
    ;;
franz_go)
    go get -t github.com/twmb/franz-go/pkg/kgo@v1.22.3
    go test -c -vet=off -o franz_go github.com/twmb/franz-go/pkg/kgo
    # Tests run in the folder of their package, and one reads the source.
    ln -sfn "$(go list -f '{{.Dir}}' github.com/twmb/franz-go/pkg/kgo)" kgo
    ;;
esac
