#!/usr/bin/env bash
# The three machines of docs/guide.md, at their addresses and with TLS, so that a guide's commands run as they stand.
#
#   machines.sh run COMMAND...      runs it in a new folder and a private network, where all of 10.0.0.0/16 is local
#   machines.sh start|kill NUMBER   for that command
#   machines.sh reset               replaces the cluster with an empty one
#
# The first machine's directory is `data`. All processes end with the command.
set -euo pipefail

create_cluster() {
    local machines=()
    for host in 10.0.0.{1,2,3}; do machines+=("--etcd $host:2379 --kafka $host:9092"); done
    : >runner.out
    "$RUNNER" serve "$MILONGA" --network 10.0.0 -- "${machines[@]}" >runner.out &
    wait_for.sh 120 "the machines" grep -q '^ready' runner.out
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
    ln -s machines/1 data
    export RUNNER_DIR=$PWD/machines PATH=$PWD/bin:$PATH no_proxy='*' NO_PROXY='*'
    create_cluster
    "${@:2}" &
    wait $!
    "$RUNNER" stop # Fails if a machine has ended by itself.
    ;;
start | kill) "$RUNNER" "$@" ;;
reset)
    "$RUNNER" stop
    rm -r "$RUNNER_DIR"
    create_cluster
    ;;
esac
