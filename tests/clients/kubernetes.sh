#!/usr/bin/env bash
# Follows docs/kubernetes.md. The API server begins on three machines, which die in turn: watches must get each
# acknowledged change once and in order. It then moves to etcd, and from there to a new cluster.
#
#   machines.sh run kubernetes.sh FOLDER_OF_KUBECTL FOLDER_OF_ETCD

# shellcheck source=tests/clients/etcd_steps.sh
source etcd_steps.sh
export PATH=$1:$2:$PATH KUBECONFIG=$PWD/config KUBECACHEDIR=$PWD/cache

guide() { guide.sh kubernetes "$1" | sed "s|/etc/kubernetes|$PWD|g"; }
use_milonga() {
    guide "A certificate for the API server" | bash -e
    storage=$(guide "The API server's flags")
}
use_etcd() {
    storage="--etcd-servers=https://10.0.1.1:2379 --etcd-cafile=etcd/ca.crt"
    storage+=" --etcd-certfile=etcd/client.crt --etcd-keyfile=etcd/client.key"
}
start_server() {
    # shellcheck disable=SC2086 # Several flags.
    kube-apiserver $storage --bind-address 127.0.0.1 --advertise-address 127.0.0.1 \
        --endpoint-reconciler-type none --cert-dir certs --token-auth-file tokens \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-account-issuer https://localhost --service-cluster-ip-range 10.96.0.0/24 \
        --event-ttl 5s "$@" >>server.log 2>&1 &
    server=$!
    wait_for.sh 180 "the API server" bash -c 'kubectl get --raw /readyz &>ready'
}
# A graceful end can take a minute.
stop_server() {
    kill -KILL "$server"
    wait "$server" || true
}
request() { # path, options of curl...
    curl --silent --fail --insecure --no-buffer --oauth2-bearer secret "${@:2}" \
        "https://127.0.0.1:6443/api/v1/namespaces/$1"
}
# A request that was cut off may have taken effect.
create_map() {
    [[ $(request numbers/configmaps --json "{\"metadata\": {\"name\": \"$1\"}}" -w '%{http_code}') =~ (201|409)$ ]]
}
export -f is request create_map
create_maps() { # from, to
    local name
    for name in $(seq -f number-%02g "$1" "$2"); do
        wait_for.sh 60 "$name" bash -c "create_map $name"
    done
}
names() { seq -f configmap/number-%02g "$1"; }
# Adds keys to an object that others change, too, and prints it as it was acknowledged.
add_keys() { # writer
    local count=0
    until [ -e enough ]; do
        if request default/configmaps/shared --max-time 60 -X PATCH -H 'Content-Type: application/merge-patch+json' \
            --data "{\"data\": {\"$1-$count\": \"\"}}"; then count=$((count + 1)); fi
        sleep 0.2 # Limits the size of the history.
    done
}
# Appends each version of the maps to a file. Like a controller, it resumes a watch that a long failover has ended.
follow() { # namespace, file
    : >"$2"
    until [ -e audited ]; do
        request "$1/configmaps?watch=1&resourceVersion=$(tail -n 1 "$2" | jq -r .metadata.resourceVersion)" |
            jq -cS --unbuffered 'select(.type != "ERROR").object' >>"$2" || true
        sleep 0.2
    done
}
objects() { kubectl get namespaces,configmaps,secrets,clusterroles --all-namespaces -o json; }

openssl genrsa -out accounts.key 2048
echo secret,admin,1,system:masters >tokens
kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
kubectl config set-credentials admin --token secret
kubectl config set-context test --cluster test --user admin --namespace numbers
kubectl config use-context test
use_milonga

echo kubeadm
guide "With kubeadm" >kubeadm.yaml
cat >>kubeadm.yaml <<END
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.0.0.1}
END
rehearse() { KUBEADM_INIT_DRYRUN_DIR=$PWD kubeadm init phase "$@" --config kubeadm.yaml --dry-run 2>&1; }
rehearse preflight --ignore-preflight-errors all -v 1 >preflight
grep -q 'validating the external etcd version' preflight
is "" grep ExternalEtcd preflight
rehearse control-plane apiserver
grep -rho --include kube-apiserver.yaml -e '--etcd-.*' . | sort | diff - <(sort <<<"$storage")

echo new cluster
# A compaction would end the watch if it passed the last event before a failover, as with etcd.
# Without the cache, each event that is audited comes from a watch at Milonga.
start_server --etcd-compaction-interval 0 --watch-cache=false
guide "Checking it" | bash -e
kubectl create namespace numbers

echo watch
create_maps 1 1
follow numbers watched &
wait_for.sh 30 "the watch" grep -qs number-01 watched
kubectl create configmap shared --namespace default
follow default seen &
wait_for.sh 30 "the second watch" test -s seen
rivals=()
for rival in a b; do
    add_keys "$rival" >"acknowledged-$rival" &
    rivals+=($!)
done
for number in 1 2 3; do
    last=$((number * 20))
    create_maps $((last - 18)) $((last - 5)) &
    writer=$!
    wait_for.sh 60 "a few events" grep -q "number-$(printf %02d $((last - 16)))" watched
    machines.sh kill "$number"
    wait "$writer"
    create_maps $((last - 4)) $((last + 1))
    wait_for.sh 60 "events without machine $number" grep -q "number-$((last + 1))" watched
    machines.sh start "$number"
done
jq -r '"configmap/" + .metadata.name' watched | diff - <(names 61)

echo audit
touch enough
wait "${rivals[@]}"
kubectl patch configmap shared --namespace default --patch '{"data": {"last-key": ""}}'
wait_for.sh 60 "the last version" grep -q last-key seen
touch audited
# Each version adds one key to the one before, and each acknowledged version is among them.
jq -es 'map(.data // {} | keys) | [.[:-1], .[1:]] | transpose | all(.[0] - .[1] == [] and (.[1] - .[0] | length) == 1)' seen
jq -cS . acknowledged-? | sort -u >acknowledged
test -s acknowledged
is "" comm -23 acknowledged <(sort seen)
wc -l acknowledged seen

echo restart
stop_server
start_server --etcd-compaction-interval 1s
is "$(names 61)" kubectl get configmaps --chunk-size 7 -o name
request default/configmaps/shared | jq -cS . | cmp - <(tail -n 1 seen)

echo patch and delete
old=$(kubectl get configmap number-01 -o 'jsonpath={.metadata.resourceVersion}')
kubectl label configmap number-01 colour=red
[[ $(kubectl label configmap number-01 size=small --resource-version "$old" 2>&1 || true) = *Conflict* ]]
kubectl delete configmaps -l '!colour' --wait=false >deleted
is "$(names 1)" kubectl get configmaps -o name

echo compaction
exact="/api/v1/namespaces/numbers/configmaps?resourceVersion=$old&resourceVersionMatch=Exact"
wait_for.sh 60 "a compaction" bash -c "kubectl get --raw '$exact' 2>&1 | grep -q Expired"

echo large secret
head -c 1048576 /dev/urandom >large
kubectl create secret generic large --from-file large
kubectl get secret large -o 'jsonpath={.data.large}' | base64 -d | cmp - large

echo watch cache
kubectl get --raw "/api/v1/configmaps?watch=1&timeoutSeconds=3&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan" >listed
grep -q initial-events-end listed

echo lease
kubectl create -f - <<END
apiVersion: v1
kind: Event
metadata: {name: short}
involvedObject: {namespace: numbers}
END
wait_for.sh 60 "the end of an event" bash -c 'is "" kubectl get events -o name'

echo to etcd
objects >before
stop_server
create_etcd_certificate
step "Prepare"
step "The way back"
start_etcd restored
use_etcd
start_server
objects | diff before -
create_maps 2 10

echo from etcd
objects >before
stop_server
machines.sh reset
step "Prepare"
move_to_milonga
stop_etcd
use_milonga
start_server
objects | diff before -
guide "Checking it" | bash -e
