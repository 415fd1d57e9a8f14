#!/usr/bin/env bash
# Starts or kills a front end of run.sh's cluster: front_end.sh start|kill NUMBER
#
# 1 and 2 serve etcd's clients, 3 and 4 Kafka's. The first machine has 1 and 3, the second 2 and 4, and a
# whole machine dies. With separate servers, a sequencer or a log unit dies along, and starts again at once.
set -euo pipefail

port=PORT_$2 member=$((($2 - 1) % 2 + 1))
if [ "$SERVERS" = separate ]; then
    protocols=(etcd kafka) servers=(unit-1 sequencer-1)
    [ "$1" = kill ] || exec "$RUNNER" start "front-end-$2" -- "${protocols[$2 / 3]}" --listen "127.0.0.1:${!port}"
    "$RUNNER" kill "front-end-$2"
    "$RUNNER" kill "${servers[$2 % 2]}"
    exec "$RUNNER" start "${servers[$2 % 2]}"
fi
[ "$1" = start ] || exec "$RUNNER" kill "$member"

# Only for the port: a machine that keeps dying serves at once, but waits minutes for its place in the chains.
"$RUNNER" launch "$member"
wait_for.sh 60 "front end $2" bash -c "exec 2>/dev/null 3<>/dev/tcp/127.0.0.1/${!port}"
