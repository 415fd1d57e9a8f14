#!/usr/bin/env bash
# What people do with kcat, and a group and a producer that lose both front ends in turn:
# kcat.sh FOLDER_OF_ITS_PACKAGES
set -euo pipefail

lib=$(echo "$1"/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH=$lib PATH=$1/usr/bin:$PATH
mkdir -p "$WORK/kcat"
cd "$WORK/kcat"
kcat() { command kcat -b "$KAFKA_1,$KAFKA_2" "$@"; }
trap 'kill $(jobs -p) 2>/dev/null || true' EXIT

fail() {
    echo "$*" >&2
    exit 1
}
expect() { # wanted output, command...
    local wanted=$1 got
    shift
    echo "$*"
    got=$("$@" 2>>errors) || true
    # shellcheck disable=SC2053 # The wanted output is a pattern.
    [[ $got == $wanted ]] || fail "expected: $wanted"$'\n'"printed: $got"
}

echo produce
for codec in none gzip snappy lz4 zstd; do
    seq -f "$codec:%g" 20 | kcat -P -t kcat -K: -z "$codec" -H "codec=$codec" -H empty=
done
brokers=$([ "$SERVERS" = separate ] && echo 2 || echo 3)
expect "*$brokers"' brokers:*topic "kcat" with 1 partitions:*' kcat -L
expect $'0 codec=none,empty= none 1\n1 codec=none,empty= none 2' kcat -C -t kcat -c 2 -f '%o %h %k %s\n'
expect $'98 zstd 19\n99 zstd 20' kcat -C -t kcat -o -2 -e -f '%o %k %s\n'
expect 'snappy 1' kcat -C -t kcat -o 40 -c 1 -f '%k %s\n'
time=$(kcat -C -t kcat -o 40 -c 1 -f %T 2>>errors)
expect 'kcat \[0\] offset [234]?' kcat -Q -t "kcat:0:$time"
expect $'*snappy 1\n*zstd 20' kcat -C -t kcat -o "s@$time" -e -f '%k %s\n'
expect "" kcat -C -t kcat -o end -e

echo group # One of two members has the partition. It dies, then the next one leaves.
join() {
    exec kcat -b "$KAFKA_1,$KAFKA_2" -u -G kcat -X session.timeout.ms=6000 -X heartbeat.interval.ms=500 \
        -X auto.offset.reset=earliest kcat
}
join >member_1 2>>errors &
first=$!
wait_for.sh 30 "the first member" grep -q "^20$" member_1
join >member_2 2>>errors &
second=$!
kill -KILL "$first"
seq 101 110 | kcat -P -t kcat
wait_for.sh 30 "the second member" grep -q 110 member_2
kill -TERM "$second"
wait "$second"
join >member_3 2>>errors &
seq 111 120 | kcat -P -t kcat
wait_for.sh 30 "the third member" grep -q 120 member_3
seq 111 120 | cmp - member_3

echo "new readers during an outage" # Whichever of the two has the higher id, it is down once.
"$MILONGA" --cluster "$WORK/cluster/milonga.toml" topic create kcat-wide --partitions 12
seq 100 | sed 's/.*/&:&/' | kcat -P -t kcat-wide -K:
reads_all() { # A reader may be lucky, and get its metadata from another front end.
    for _ in $(seq 15); do
        [ "$(timeout 10 kcat -b "$1" -C -t kcat-wide -e -q | sort -n)" = "$(seq 100)" ] || return
    done
}
export -f reads_all
for down in 3 4; do
    other=KAFKA_$((5 - down))
    front_end.sh kill "$down"
    wait_for.sh 40 "all records through ${!other}" bash -c "reads_all ${!other}"
    front_end.sh start "$down"
done

echo losses
numbers() { for number in $(seq 3000); do echo "$number" && sleep 0.003; done; }
echo 0 | kcat -P -t kcat-losses # A reader ends if the topic does not exist.
# It may know of no other front end yet when one dies: -E goes on.
numbers | kcat -E -P -t kcat-losses -X enable.idempotence=true 2>>errors &
writer=$!
kcat -E -C -t kcat-losses -c 3001 >numbers 2>>errors &
reader=$!
kafka_losses.sh
wait "$writer"
wait "$reader"
seq 0 3000 | cmp - numbers
