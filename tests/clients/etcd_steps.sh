# shellcheck shell=bash
# A real etcd with TLS, and the steps of docs/moving-from-etcd.md, for scripts under machines.sh to source.

set -Eeuo pipefail
trap '[ $BASH_SUBSHELL != 0 ] || echo "failed in line $LINENO, from ${BASH_LINENO[*]}: $BASH_COMMAND"' ERR

is() { # wanted output, command...
    [ "$("${@:2}" 2>&1)" = "$1" ]
}

step() { # heading
    local commands
    echo "$1"
    commands=$(guide.sh moving-from-etcd "$1")
    eval "$commands"
}

# One certificate serves as the authority's, the server's and the client's.
create_etcd_certificate() {
    mkdir etcd
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=etcd \
        -addext subjectAltName=IP:10.0.1.1 -keyout etcd/client.key -out etcd/client.crt
    cp etcd/client.crt etcd/ca.crt
}

start_etcd() { # directory
    etcd --name etcd-1 --data-dir "$1" --listen-client-urls https://10.0.1.1:2379 \
        --advertise-client-urls https://10.0.1.1:2379 --client-cert-auth --trusted-ca-file etcd/ca.crt \
        --cert-file etcd/client.crt --key-file etcd/client.key >>etcd.log 2>&1 &
    etcd=$!
    at_etcd --dial-timeout 60s --command-timeout 60s endpoint health
}

stop_etcd() {
    kill -KILL "$etcd"
    wait "$etcd" || true
}

move_to_milonga() {
    step "Stop the clients, and take a snapshot"
    step "Import it" >imported
    grep '^imported' imported
    step "Compare both sides"
}
