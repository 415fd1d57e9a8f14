#!/usr/bin/env bash
# Two of Kubernetes' API servers at one port, each with its own login and keyspace, and each compacting.
# kubernetes_tenants.sh FOLDER_OF_KUBECTL
set -euo pipefail

export PATH=$1:$PATH MILONGA_CLUSTER=$WORK/cluster/milonga.toml
mkdir "$WORK/kubernetes_tenants"
cd "$WORK/kubernetes_tenants"
trap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT
trap 'echo "failed in line $LINENO: $BASH_COMMAND"' ERR

certs=$WORK/cluster/certs
mapfile -t ports < <(free_ports.sh 3)
declare -A api_port=([red]=${ports[1]} [blue]=${ports[2]})

start_server() { # tenant, interval of compactions
    "$MILONGA" user add "$1" --no-password --keyspace "$1"
    "$MILONGA" user grant "$1" admin --keyspace "$1"
    "$MILONGA" certs issue --dir "$certs" --role user --name "$1" >/dev/null
    kube-apiserver --etcd-servers "https://127.0.0.1:${ports[0]}" --etcd-cafile "$certs/ca.pem" \
        --etcd-certfile "$certs/$1.pem" --etcd-keyfile "$certs/$1.key" --etcd-compaction-interval "$2" \
        --watch-cache=false --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "${api_port[$1]}" \
        --endpoint-reconciler-type none --cert-dir "$1" --token-auth-file tokens \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-account-issuer https://localhost --service-cluster-ip-range 10.0.0.0/24 &>"$1.log" &
    printf '#!/bin/sh\nexec kubectl --server https://127.0.0.1:%s --insecure-skip-tls-verify %s "$@"\n' \
        "${api_port[$1]}" "--token secret --cache-dir $1-cache --namespace kube-system" >"as-$1"
    chmod +x "as-$1"
}

openssl genrsa -out accounts.key 2048
echo secret,admin,1,system:masters >tokens
"$MILONGA" certs issue --dir "$certs" --role admin --name admin --host 127.0.0.1 --force >/dev/null
"$MILONGA" etcd --listen "127.0.0.1:${ports[0]}" --tls --require-login &>etcd.log &
wait_for.sh 60 "a front end" grep -q served etcd.log
start_server red 1s
start_server blue 3s

echo the same name in both
for tenant in red blue; do
    wait_for.sh 180 "the API server $tenant" "./as-$tenant" get --raw /readyz &>ready
    "./as-$tenant" create configmap shared --from-literal "owner=$tenant"
done
for tenant in red blue; do
    [ "$("./as-$tenant" get configmap shared -o 'jsonpath={.data.owner}')" = "$tenant" ]
done

echo each compacts its own history
for tenant in red blue; do
    old=$("./as-$tenant" get configmap shared -o 'jsonpath={.metadata.resourceVersion}')
    "./as-$tenant" label configmap shared "seen-by-$tenant=yes"
    exact="/api/v1/namespaces/kube-system/configmaps?resourceVersion=$old&resourceVersionMatch=Exact"
    wait_for.sh 60 "a compaction" bash -c "./as-$tenant get --raw '$exact' 2>&1 | grep -q Expired"
done

echo a deletion in one
./as-red delete configmap shared
[ "$(./as-blue get configmap shared -o 'jsonpath={.metadata.labels}')" = '{"seen-by-blue":"yes"}' ]
