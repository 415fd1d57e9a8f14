#!/usr/bin/env bash
# The three machines of docs/guide.md, at their addresses and with TLS, so that a guide's commands run as they stand.
#
#   machines.sh run COMMAND...      runs it in a new folder and a private network, where all of 10.0.0.0/16 is local
#   machines.sh start|kill NUMBER   for that command
#   machines.sh reset               replaces the cluster with an empty one
#
# The first machine's directory is `data`. All processes end with the command.
set -euo pipefail

start() { # number, flags...
    local host=10.0.0.$1
    : >"machine-$1.out"
    milonga start --dir "data${1#1}" --listen "$host:7000" --etcd "$host:2379" --kafka "$host:9092" "${@:2}" \
        >"machine-$1.out" 2>>"machine-$1.log" &
    echo $! >"machine-$1.pid"
    wait_for.sh 120 "machine $1" grep -q '^ready' "machine-$1.out"
}

kill_machine() { # number
    local pid
    pid=$(cat "machine-$1.pid")
    kill -KILL "$pid"
    wait_for.sh 30 "the end of machine $1" test ! -e "/proc/$pid"
}

create_cluster() {
    start 1
    for number in 2 3; do start "$number" --join "$(milonga --cluster data/milonga.toml node token)"; done
}

case $1 in
run)
    private=(unshare --map-root-user --net --pid --mount-proc --kill-child)
    if ! "${private[@]}" ip link set lo up; then
        echo "skipped: the guides need iproute2 and user namespaces"
        exit 77
    fi
    exec "${private[@]}" "$0" inside "${@:2}"
    ;;
inside)
    trap 'exit 130' INT TERM
    ip link set lo up
    ip address add 10.0.0.1/16 dev lo
    cd "$(mktemp -d "$WORK/machines-XXXX")"
    echo "folder: $PWD"
    mkdir bin
    ln -s "$MILONGA" bin/milonga
    export PATH=$PWD/bin:$PATH no_proxy='*' NO_PROXY='*'
    create_cluster
    "${@:2}" &
    wait $!
    ;;
start) start "$2" ;;
kill) kill_machine "$2" ;;
reset)
    for number in 1 2 3; do kill_machine "$number"; done
    rm -r data data2 data3
    create_cluster
    ;;
esac
