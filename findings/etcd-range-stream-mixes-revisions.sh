#!/usr/bin/env bash
# In etcd's API, any revision up to 0 means the newest. `RangeStream` reads a range in several steps, and holds them to one revision only if the
# request says 0. With -1, each step reads what is newest by then. The result can have half of a transaction, and keys newer than its header.
#
# Seen with etcd 3.7.4 (its Go module), for a transaction that changes the first and the last key after the stream's first message:
#   revision 0: first key old, last key old, newer than the header: False
#   revision -1: first key old, last key new, newer than the header: True
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
printf 'module finding\ngo 1.26\n' >go.mod
go get go.etcd.io/etcd/server/v3@v3.7.4
go build -mod=mod -o etcd go.etcd.io/etcd/server/v3
./etcd --version | sed --quiet 1p

url=http://127.0.0.1:32379
./etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 60 --retry-all-errors --retry-delay 1 $url/health

python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check aetcd==1.0.0 grpcio==1.86.1 protobuf==7.37.1
python/bin/python - <<'PYTHON'
import grpc
from aetcd import rpc
from google.protobuf.wrappers_pb2 import BytesValue

# With a fixed window, the server cannot run far ahead of the reader.
channel = grpc.insecure_channel("127.0.0.1:32379", [("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0)])
kv = rpc.KVStub(channel)
# A message of the stream has a RangeResponse as its field 1.
range_stream = channel.unary_stream("/etcdserverpb.KV/RangeStream", rpc.RangeRequest.SerializeToString,
                                    lambda data: rpc.RangeResponse.FromString(BytesValue.FromString(data).value))


def put_both(value):
    kv.Txn(rpc.TxnRequest(success=[{"request_put": {"key": key, "value": value}} for key in (b"a", b"z")]), 60)


for number in range(200):
    kv.Put(rpc.PutRequest(key=b"m%03d" % number, value=bytes(100_000)), 60)
seen = []
for revision in 0, -1:
    put_both(b"old")
    stream = range_stream(rpc.RangeRequest(key=b"a", range_end=b"\0", revision=revision), 60)
    first = next(stream)
    put_both(b"new")
    *_, last = stream
    seen.append((first.kvs[0].value.decode(), last.kvs[-1].value.decode(), last.kvs[-1].mod_revision > last.header.revision))
    print("revision {}: first key {}, last key {}, newer than the header: {}".format(revision, *seen[-1]))
assert seen == [("old", "old", False), ("old", "new", True)], "this has changed"
PYTHON
