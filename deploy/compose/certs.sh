#!/bin/sh
# Issues certificates for compose.yml in ./certs. The containers mount only ./certs/machines, which
# lacks the authority's key.
set -eu
cd "$(dirname "$0")"
milonga=${MILONGA:-milonga}
[ -e certs/ca.pem ] || "$milonga" certs init --dir certs
mkdir -p certs/machines
cp -p certs/ca.pem certs/machines
for name in node-1 node-2 node-3; do
    [ -e "certs/$name.pem" ] || "$milonga" certs issue --dir certs --role machine --name "$name" --host "$name"
    cp -p "certs/$name.pem" "certs/$name.key" certs/machines
done
