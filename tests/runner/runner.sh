# shellcheck shell=bash
# For scripts to source. Builds the runner, unless RUNNER names one.

if [ -z "${RUNNER:-}" ]; then
    repository=$(dirname "${BASH_SOURCE[0]}")/../..
    cargo build --quiet --locked --manifest-path "$repository/Cargo.toml" -p runner
    RUNNER=$(realpath "${CARGO_TARGET_DIR:-$repository/target}/debug/runner")
fi
export RUNNER

# Returns when the cluster is ready. It ends with `"$RUNNER" stop`, or with the script.
serve_cluster() { # new folder, arguments of `runner serve`...
    export RUNNER_DIR=$1
    mkdir -p "$1"
    setpriv --pdeathsig KILL "$RUNNER" serve "${@:2}" >"$1/runner.out" &
    until grep -qs '^ready' "$1/runner.out"; do
        kill -0 $! || return
        sleep 0.05
    done
}

# Three machines without front ends, or with SERVERS=separate one chain of separate servers.
serve_log() { # new folder, program, flags for a new cluster...
    local flags=("${@:3}") shape=(-- '' '' '')
    [ "${SERVERS:-}" != separate ] || shape=(--separate --founding=--{chains=1,spares=0})
    serve_cluster "$1" "$2" "${flags[@]/#/--founding=}" "${shape[@]}"
    export MILONGA_CLUSTER=$1/cluster/milonga.toml
}
