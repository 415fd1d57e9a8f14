#!/usr/bin/env bash
# Certificates from other authorities than the cluster's: those of OpenSSL with curl, then those of
# kubeadm with Kubernetes' API server. company_certificates.sh FOLDER_OF_KUBEADM
set -euo pipefail

export PATH=$1:$PATH
mkdir "$WORK/company_certificates"
cd "$WORK/company_certificates"
umask 077
trap 'kill -KILL $(jobs -p) 2>/dev/null || true' EXIT
trap 'echo "failed in line $LINENO: $BASH_COMMAND"' ERR

export MILONGA_CLUSTER=$PWD/cluster/milonga.toml
ln -s "$WORK/cluster" cluster

serve() { # command, flags...
    port=$(free_ports.sh 1)
    "$MILONGA" "$1" --listen "127.0.0.1:$port" "${@:2}" &>"$port.log" &
    front_end=$!
    export log=https://127.0.0.1:$port/v1/log
    wait_for.sh 60 "a front end" grep -q served "$port.log"
}
issue() { # name, issuer, extension; the key is RSA in PKCS#8, unless it exists
    [ -e "$1.key" ] || openssl genrsa -out "$1.key" 2048
    openssl req -new -key "$1.key" -subj "/CN=$1" |
        openssl x509 -req -CA "$2.pem" -CAkey "$2.key" -days 1 -extfile <(echo "$3") -out "$1.pem" 2>/dev/null
    [ "$2" != middle ] || cat middle.pem >>"$1.pem"
}
answers() { # status or 000 for none, certificate or -, flags of curl...
    local identity=()
    [ "$2" = - ] || identity=(--cert "$2.pem" --key "$2.key")
    local status
    status=$(curl -sS -m 30 -o answer -w '%{http_code}' --cacert root.pem "${identity[@]}" "${@:3}" "$log?stream=a" || true)
    [ "$status" != "$1" ] || return 0
    echo "expected $*, but got $status: $(cat answer)"
    return 1
}
export -f answers
add_reader() {
    echo right | "$MILONGA" user add "$1" --password-stdin
    "$MILONGA" user grant "$1" read --stream a
}

for name in root other; do
    openssl req -x509 -newkey rsa:2048 -nodes -keyout $name.key -subj /CN=$name -out $name.pem 2>/dev/null
done
issue middle root basicConstraints=critical,CA:TRUE
openssl genrsa -traditional -out pkcs1.key 2048
openssl ecparam -genkey -name secp384r1 -out sec1.key
for name in pkcs1 pkcs8 sec1; do issue $name middle subjectAltName=IP:127.0.0.1; done
"$MILONGA" certs issue --dir cluster/certs --role admin --name member >/dev/null
member=cluster/certs/member
role=$(openssl x509 -in $member.pem -noout -ext subjectAltName | grep -o 'URI:milonga[^,]*')
issue shop middle "subjectAltName=DNS:shop.example.com,URI:spiffe://example.com/shop,$role"
issue stranger other "subjectAltName=$role"

for case in pkcs1,common,shop pkcs8,dns,shop.example.com sec1,spiffe,spiffe://example.com/shop; do
    echo "$case"
    IFS=, read -r own field user <<<"$case"
    serve http --tls-cert "$own.pem" --tls-key "$own.key" --client-ca root.pem --client-name "$field"
    answers 401 shop # AUTH-30: the role in its URI counts for nothing.
    add_reader "$user"
    answers 200 shop
    answers 200 shop --tls-max 1.2
    answers 403 shop -d record
    answers 200 $member -d record
    answers 000 stranger
    answers 000 - --user shop:right
    kill "$front_end"
done

echo logins without a certificate
cp root.pem clients.pem
serve http --tls-cert pkcs1.pem --tls-key pkcs1.key --client-ca clients.pem --require-login
answers 401 -
answers 200 - --user shop:right
answers 000 stranger

echo a removed authority ends its connections, though another file is faulty
(curl -sN -m 120 --cacert root.pem --cert shop.pem --key shop.key "$log/follow?stream=a&from=0" || true && echo ended) >followed &
wait_for.sh 30 "the follower" grep -q data followed
cp other.pem clients.pem
cp sec1.key pkcs1.key
kill -HUP "$front_end"
wait_for.sh 30 "the end of the follower" grep -q ended followed
wait_for.sh 30 "a warning" grep -q 'the key does not fit' "$port.log"
answers 000 shop
answers 401 stranger
answers 200 $member

echo a new certificate of the port
issue pkcs1 other subjectAltName=IP:127.0.0.1
kill -HUP "$front_end"
wait_for.sh 30 "the new certificate" bash -c "answers 200 $member --cacert other.pem"
kill "$front_end"

echo kube-apiserver
cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
nodeRegistration: {name: test}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.34.3
certificatesDir: $PWD/pki
END
kubeadm init phase certs all --config kubeadm.yaml >kubeadm.log
"$MILONGA" user add kube-apiserver-etcd-client --no-password
"$MILONGA" user grant kube-apiserver-etcd-client admin
serve etcd --tls-cert pki/etcd/server.crt --tls-key pki/etcd/server.key --client-ca pki/etcd/ca.crt
api=$(free_ports.sh 1)
echo secret,admin,1,system:masters >tokens
kube-apiserver --etcd-servers "https://127.0.0.1:$port" --etcd-cafile pki/etcd/ca.crt \
    --etcd-certfile pki/apiserver-etcd-client.crt --etcd-keyfile pki/apiserver-etcd-client.key \
    --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$api" \
    --endpoint-reconciler-type none --cert-dir certs --token-auth-file tokens \
    --service-account-key-file pki/sa.pub --service-account-signing-key-file pki/sa.key \
    --service-account-issuer https://localhost --service-cluster-ip-range 10.0.0.0/24 &>server.log &
kubectl=(kubectl --server "https://127.0.0.1:$api" --insecure-skip-tls-verify --token secret --cache-dir cache)
wait_for.sh 180 "the API server" "${kubectl[@]}" get --raw /readyz &>ready
"${kubectl[@]}" create secret generic db --namespace kube-system --from-literal colour=red

read_secret() { # certificate
    curl -s -m 30 --cacert pki/etcd/ca.crt --cert "pki/$1.crt" --key "pki/$1.key" "https://127.0.0.1:$port/v3/kv/range" \
        -d "{\"key\": \"$(printf /registry/secrets/kube-system/db | base64)\"}"
}
[[ $(read_secret apiserver-etcd-client) = *'"kvs"'* ]]
[[ $(read_secret etcd/healthcheck-client) = *'permission denied'* ]]
