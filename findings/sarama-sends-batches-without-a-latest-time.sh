#!/usr/bin/env bash
# Sarama gives each record its time, but leaves the batch's field for the latest of them at -1, with and without compression. Kafka's brokers
# compute the field anew. A server that stores batches as they come, and expires them by that field, takes sarama's for 56 years old.
#
# Seen with sarama 1.22.1 and Go 1.19.8 (Debian 12, amd64), for one record with the time 1700000000000:
#   none: first 1700000000000, latest -1
#   gzip: first 1700000000000, latest -1
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download golang-1.19-go=1.19.8-2 golang-1.19-src=1.19.8-2 golang-github-shopify-sarama-dev=1.22.1-1 \
    golang-github-datadog-zstd-dev=1.4.5+patch1-1 golang-github-davecgh-go-spew-dev=1.1.1-3 golang-github-golang-snappy-dev=0.0.2-3 \
    golang-github-eapache-go-xerial-snappy-dev=0.0~git20180814.776d571-1 golang-github-pierrec-lz4-dev=2.5.2-2 \
    golang-github-rcrowley-go-metrics-dev=0.0~git20180125.8732c61-3 golang-golang-x-net-dev=1:0.7.0+dfsg-1 \
    golang-gopkg-eapache-go-resiliency.v1-dev=1.2.0-1 golang-gopkg-eapache-queue.v1-dev=1.1.0-2 \
    libzstd-dev=1.5.4+dfsg2-5 libzstd1=1.5.4+dfsg2-5 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done

cat >main.go <<'GO'
package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"log"
	"net"
	"time"

	"github.com/Shopify/sarama"
)

const sentMs = 1700000000000

// Keeps a copy of all that sarama sends.
type tap struct {
	net.Conn
	sent *bytes.Buffer
}

func (t tap) Write(data []byte) (int, error) {
	t.sent.Write(data)
	return t.Conn.Write(data)
}

func (t tap) Dial(network, address string) (net.Conn, error) {
	connection, err := net.Dial(network, address)
	return tap{connection, t.sent}, err
}

type reporter struct{ *log.Logger }

func (r reporter) Error(what ...interface{})                 { r.Fatal(what...) }
func (r reporter) Errorf(format string, what ...interface{}) { r.Fatalf(format, what...) }

func main() {
	report := reporter{log.Default()}
	for _, codec := range []sarama.CompressionCodec{sarama.CompressionNone, sarama.CompressionGZIP} {
		broker := sarama.NewMockBroker(report, 1)
		broker.SetHandlerByMap(map[string]sarama.MockResponse{
			"MetadataRequest": sarama.NewMockMetadataResponse(report).SetBroker(broker.Addr(), 1).SetLeader("t", 0, 1),
			"ProduceRequest":  sarama.NewMockProduceResponse(report).SetVersion(3),
		})
		sent, config := new(bytes.Buffer), sarama.NewConfig()
		config.Version, config.Producer.Compression, config.Producer.Return.Successes = sarama.V2_1_0_0, codec, true
		config.Net.Proxy.Enable, config.Net.Proxy.Dialer = true, tap{sent: sent}
		producer, err := sarama.NewSyncProducer([]string{broker.Addr()}, config)
		if err != nil {
			log.Fatal(err)
		}
		record := &sarama.ProducerMessage{Topic: "t", Value: sarama.StringEncoder("x"), Timestamp: time.UnixMilli(sentMs)}
		if _, _, err := producer.SendMessage(record); err != nil {
			log.Fatal(err)
		}
		producer.Close()
		broker.Close()

		// In the header of a batch, the latest time follows the first.
		_, behind, isFound := bytes.Cut(sent.Bytes(), binary.BigEndian.AppendUint64(nil, sentMs))
		if !isFound {
			log.Fatal("no batch has the record's time")
		}
		latest := int64(binary.BigEndian.Uint64(behind))
		fmt.Printf("%v: first %d, latest %d\n", codec, sentMs, latest)
		if latest != -1 {
			log.Fatal("this has changed")
		}
	}
}
GO
export GOROOT=$folder/usr/lib/go-1.19 GOPATH=$folder/usr/share/gocode GOCACHE=$folder/cache GO111MODULE=off
CPATH=$folder/usr/include LIBRARY_PATH=$folder/usr/lib/x86_64-linux-gnu "$GOROOT/bin/go" run main.go
