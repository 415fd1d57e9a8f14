#!/bin/sh
# Prints the Secret that the chart mounts, and first issues the machines' certificates that are
# missing. The Secret has no admin key, and the authority's key stays in the directory.
#
#   milonga certs init       # once, for a new cluster
#   deploy/helm/secret.sh RELEASE NAMESPACE [REPLICAS [DIR]] | kubectl apply -f -
#
# CLUSTER_DOMAIN is the chart's `clusterDomain`. HOSTS has further names for new certificates,
# separated by blanks, such as that of a load balancer. OUTSIDE_DOMAIN is the chart's `outside.domain`.
set -euf
usage="usage: secret.sh RELEASE NAMESPACE [REPLICAS [DIR]]"
release=${1:?$usage} namespace=${2:?$usage} replicas=${3:-3} dir=${4-certs}
milonga=${MILONGA:-milonga}
domain=$namespace.svc.${CLUSTER_DOMAIN:-cluster.local}
fail() {
    echo "$1" >&2
    exit 1
}
[ "$replicas" -ge 1 ] || fail "$usage"
# A Secret of a new authority would lock a running cluster out of its volumes.
[ -s "$dir/ca.pem" ] ||
    fail "there is no authority in '$dir'; name the cluster's directory, or for a new cluster run: milonga certs init"

files=ca.pem
for number in $(seq 0 $((replicas - 1))); do
    name=$release-$number
    files="$files $name.pem $name.key"
    [ ! -e "$dir/$name.pem" ] || continue
    set -- --host "$name.$release-peers.$domain"
    [ -z "${OUTSIDE_DOMAIN:-}" ] || set -- "$@" --host "$name.$OUTSIDE_DOMAIN"
    for host in "$release" "$release.$namespace" "$release.$namespace.svc" "$release.$domain" localhost 127.0.0.1 ${HOSTS:-}; do
        set -- "$@" --host "$host"
    done
    "$milonga" certs issue --dir "$dir" --role machine --name "$name" "$@" >&2
done
for file in $files; do
    [ -s "$dir/$file" ] && [ -r "$dir/$file" ] || fail "$dir/$file is missing, empty or unreadable"
done

# The output has the machines' keys.
[ ! -f /dev/stdout ] || chmod go= /dev/stdout
printf 'apiVersion: v1\nkind: Secret\nmetadata: {name: "%s-certs", namespace: "%s"}\ndata:\n' "$release" "$namespace"
for file in $files; do
    printf '  %s: %s\n' "$file" "$(base64 <"$dir/$file" | tr -d '\n')"
done
