#!/usr/bin/env bash
# Two Vault servers that elect their leader and keep their secrets in etcd. The leader dies together with a
# front end and a sequencer, then the other front end with a log unit. vault.sh FOLDER_OF_VAULT
set -euo pipefail

export PATH=$1:$PATH HOME=$WORK/vault VAULT_CLIENT_TIMEOUT=10
mkdir "$HOME"
cd "$HOME"
trap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT
trap 'echo "failed in line $LINENO: $BASH_COMMAND"' ERR

# Starts a server, and sends later commands to it.
start_server() { # port, port for other servers
    cat >"$1.hcl" <<END
disable_mlock = true
api_addr = "http://127.0.0.1:$1"
cluster_addr = "https://127.0.0.1:$2"
storage "etcd" {
  address = "http://127.0.0.1:$PORT_1,http://127.0.0.1:$PORT_2"
  ha_enabled = "true"
}
listener "tcp" {
  address = "127.0.0.1:$1"
  cluster_address = "127.0.0.1:$2"
  tls_disable = true
}
END
    vault server -config "$1.hcl" >"$1.log" 2>&1 &
    export VAULT_ADDR=http://127.0.0.1:$1
    wait_for.sh 60 "a server" bash -c 'has_status Sealed true'
}
has_status() { [[ $(vault status 2>&1) =~ $1\ +$2 ]]; }
export -f has_status

# shellcheck disable=SC2046 # Four ports.
set -- $(free_ports.sh 4)
start_server "$1" "$2"
leader=$!
vault operator init -key-shares 1 -key-threshold 1 >keys
key=$(sed -n 's/^Unseal Key 1: //p' keys)
VAULT_TOKEN=$(sed -n 's/^Initial Root Token: //p' keys)
export VAULT_TOKEN
vault operator unseal "$key"
wait_for.sh 60 "the first leader" bash -c 'has_status "HA Mode" active'
wait_for.sh 60 "a place for secrets" vault secrets enable kv
vault kv put kv/first colour=red

start_server "$3" "$4"
vault operator unseal "$key"
wait_for.sh 60 "the standby" bash -c 'has_status "HA Mode" standby'

kill -KILL "$leader"
front_end.sh kill 1
wait_for.sh 90 "the next leader" bash -c 'has_status "HA Mode" active'
wait_for.sh 60 "a write at the next leader" vault kv put kv/second colour=green

front_end.sh start 1
front_end.sh kill 2
wait_for.sh 90 "a write at front end 1" vault kv put kv/third colour=blue
for name in first second third; do vault kv get -field colour "kv/$name" && echo; done >colours
printf '%s\n' red green blue | diff - colours
vault kv delete kv/second
[ "$(vault kv list -format json kv | tr -d ' \n')" = '["first","third"]' ]
