#!/usr/bin/env bash
# With a binlog, beanstalkd goes on counting job ids after a restart, even if all jobs were deleted, so an id looks like a lasting name for a
# job. But the counter is stored nowhere: a start derives it from the jobs that the binlog files mention, and then removes the files that hold
# no live job. If the queue is empty and the server is restarted once more before the next job, it counts from 1 again. A client that has kept
# an id, to cancel its job later or to know that it has handled it, now has the id of another job, and `delete` removes that one.
#
# Seen with beanstalkd 1.12 (Debian 12, amd64), syncing every write. Jobs 1, 2 and 3 are put and deleted, the server is restarted, a new job
# is put, and the client of the first job cancels it:
#   one restart: the new job is INSERTED 4, delete 1 answers NOT_FOUND, the new job is still there
#   two restarts: the new job is INSERTED 1, delete 1 answers DELETED, the new job is gone
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download beanstalkd=1.12-2+b1 >/dev/null
dpkg -x beanstalkd*.deb .
port=31863

start() { # BINLOG
    usr/bin/beanstalkd -l 127.0.0.1 -p $port -b "$1" -f 0 &
    server=$!
    until { exec 3<>/dev/tcp/127.0.0.1/$port; } 2>/dev/null; do
        kill -0 "$server"
        sleep 0.1
    done
    ask "use default" >/dev/null
}
stop() {
    exec 3>&-
    kill "$server"
    wait "$server" || true
    server=
}
ask() { # LINE...
    local answer
    printf '%s\r\n' "$@" >&3
    read -r -t 30 answer <&3
    echo "${answer%$'\r'}"
}
check() { # NAME RESTARTS EXPECTED
    local binlog=binlog-$2 id new old state=gone seen
    mkdir "$binlog"
    start "$binlog"
    for id in 1 2 3; do
        [ "$(ask "put 0 0 60 3" old), $(ask "delete $id")" = "INSERTED $id, DELETED" ]
    done
    for _ in $(seq "$2"); do
        stop
        start "$binlog"
    done
    new=$(ask "put 0 0 60 3" new)
    old=$(ask "delete 1")
    [ "$(ask "delete ${new#* }")" = NOT_FOUND ] || state="still there"
    stop
    seen="the new job is $new, delete 1 answers $old, the new job is $state"
    echo "$1: $seen"
    [ "$seen" = "$3" ] || { echo "this has changed" >&2; exit 1; }
}

check "one restart" 1 "the new job is INSERTED 4, delete 1 answers NOT_FOUND, the new job is still there"
check "two restarts" 2 "the new job is INSERTED 1, delete 1 answers DELETED, the new job is gone"
