#!/usr/bin/env bash
# Runs Kubernetes' API server, Kafka Streams and the order service on five machines, with a fault each minute:
# see tests/README.md. Needs root, iproute2, e2fsprogs, openssl, curl, Python 3.15 with venv, micromamba, Java 25,
# Maven 3.10, and 10 GB in TMPDIR (default: /var/tmp).
#
#   tests/soak/applications.sh target/release/milonga --seconds 7200
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
packages=$(mktemp -d)
trap 'rm -rf "$packages"' EXIT

micromamba create --quiet --yes --prefix "$packages/conda" --channel conda-forge \
    kubernetes-server=1.34.3 kubernetes-client=1.34.3 seaweedfs=4.18
"$here/../clients/maven_jars.sh" "$packages/jars" org.slf4j:slf4j-simple:2.0.20 org.apache.kafka:kafka-streams:4.4.0
"$here/../clients/harness/python.sh" "$here/applications.py" --programs "$packages/conda/bin" --jars "$packages/jars" "$@"
