#!/usr/bin/env bash
# Builds the load generator as FOLDER/load: build.sh FOLDER
set -euo pipefail

mkdir -p "$1"
go -C "$(dirname "$0")" build -o "$(realpath "$1")/load" .
