#!/usr/bin/env bash
# Builds a client, or franz-go's own tests, as FOLDER/CLIENT:
# build_go_client.sh FOLDER sarama|kafka_go|franz_go|franz_login|franz_share|etcd_logins|etcd_robustness
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "$1"
cd "$1"
printf 'module client\ngo 1.27\n' >go.mod
case $2 in
sarama)
    cp "$here/sarama.go" .
    go get github.com/IBM/sarama@v1.63.0
    go build -o sarama sarama.go
    ;;
kafka_go)
    cp "$here/kafka_go.go" .
    go get github.com/segmentio/kafka-go@v0.4.51
    go build -o kafka_go kafka_go.go
    ;;
franz_go)
    go get -t github.com/twmb/franz-go/pkg/kgo@v1.22.6
    go test -c -vet=off -o franz_go github.com/twmb/franz-go/pkg/kgo
    # Tests run in the folder of their package, and one reads the source.
    ln -sfn "$(go list -f '{{.Dir}}' github.com/twmb/franz-go/pkg/kgo)" kgo
    ;;
etcd_logins) # Also etcd, etcdctl and etcdutl.
    cp "$here/etcd_logins.go" .
    go get go.etcd.io/etcd/{client,server,etcdctl,etcdutl}/v3@v3.7.5
    go build -o etcd_logins etcd_logins.go
    go build -o etcd go.etcd.io/etcd/server/v3
    for tool in etcdctl etcdutl; do go build -o "$tool" "go.etcd.io/etcd/$tool/v3"; done
    ;;
etcd_robustness)
    cp "$here/etcd_robustness.go" .
    go get go.etcd.io/etcd/tests/v3/robustness/{traffic,validate}@v3.7.5 github.com/anishathalye/porcupine@v1.3.1
    go build -o etcd_robustness etcd_robustness.go
    ;;
franz_login)
    cp "$here/kafka_logins/franz.go" .
    go get github.com/twmb/franz-go/pkg/{kgo,sasl/scram}@v1.22.6
    go build -o franz_login franz.go
    ;;
franz_share)
    cp "$here/share_workers/franz.go" .
    go get github.com/twmb/franz-go/pkg/kgo@v1.22.6
    go build -o franz_share franz.go
    ;;
esac
