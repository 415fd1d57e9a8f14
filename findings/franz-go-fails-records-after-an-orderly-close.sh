#!/usr/bin/env bash
# A producer of franz-go retries without limit by default. But if a new connection is closed in order before its first answer, as by a
# proxy whose broker is restarting, it fails the unsent records of known topics, and blames TLS.
# After a reset in the same place it keeps them.
#
# Seen with franz-go 1.22.3, and a listener that describes one topic, and from then on closes each connection after a request:
#   orderly close: failed, blames TLS; reset: still buffered; orderly close with AlwaysRetryEOF: still buffered
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
printf 'module finding\ngo 1.26\n' >go.mod
go get github.com/twmb/franz-go@v1.22.3

cat >main.go <<'GO'
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// describe answers the first two requests of a client: for versions, and for metadata.
func describe(connection net.Conn) {
	defer connection.Close()
	versions := &kmsg.ApiVersionsResponse{Version: 3, ApiKeys: []kmsg.ApiVersionsResponseApiKey{{ApiKey: 0, MaxVersion: 7}, {ApiKey: 3, MaxVersion: 4}, {ApiKey: 22}}}
	metadata := &kmsg.MetadataResponse{
		Version: 4,
		Brokers: []kmsg.MetadataResponseBroker{{Host: "127.0.0.1", Port: int32(connection.LocalAddr().(*net.TCPAddr).Port)}},
		Topics:  []kmsg.MetadataResponseTopic{{Topic: kmsg.StringPtr("t"), Partitions: make([]kmsg.MetadataResponseTopicPartition, 1)}},
	}
	for _, response := range []kmsg.Response{versions, metadata} {
		request := make([]byte, 4096)
		must(connection.Read(request))
		body := response.AppendTo(request[8:12])
		must(connection.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(body))), body...)))
	}
}

func produce(linger int, options ...kgo.Opt) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go func() {
		describe(must(listener.Accept()))
		for {
			connection := must(listener.Accept()).(*net.TCPConn)
			connection.Read(make([]byte, 4096))
			connection.SetLinger(linger)
			connection.Close()
		}
	}()

	client, ended := must(kgo.NewClient(append(options, kgo.DisableClientMetrics(), kgo.SeedBrokers(listener.Addr().String()))...)), make(chan error, 1)
	client.Produce(context.Background(), &kgo.Record{Topic: "t"}, func(_ *kgo.Record, err error) { ended <- err })
	select {
	case err := <-ended:
		if strings.Contains(err.Error(), "TLS") {
			return "failed, blames TLS"
		}
		return err.Error()
	case <-time.After(20 * time.Second):
		return "still buffered"
	}
}

func main() {
	fmt.Printf("orderly close: %s; reset: %s; orderly close with AlwaysRetryEOF: %s\n", produce(-1), produce(0), produce(-1, kgo.AlwaysRetryEOF()))
}
GO

seen=$(go run -mod=mod .)
echo "$seen"
[ "$seen" = "orderly close: failed, blames TLS; reset: still buffered; orderly close with AlwaysRetryEOF: still buffered" ] ||
    { echo "this has changed" && exit 1; }
