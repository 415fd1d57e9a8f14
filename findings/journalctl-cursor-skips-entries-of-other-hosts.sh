#!/usr/bin/env bash
# The manual of journalctl offers `--cursor-file` for reading a journal bit by bit, in one call after another. On a server that collects the
# journals of several hosts, this skips entries without a word. systemd-journal-remote keeps a file for each host, with the sender's
# timestamps. The cursor names one entry in one file, and in the files of other hosts, reading resumes at that entry's wall-clock time. So
# whatever arrives after a call, with a time before the cursor, is never shown: the backlog of a host that was cut off, or entries of a host
# whose clock is behind. They are all stored, and a cursor for each file shows them.
#
# Seen with systemd 252.39 (Debian 12, amd64), for entries named after their host and second. Host b sends b11, b12 and b13 late:
#   one cursor for the folder: first call a10 a20, second call b21 a30, third call nothing
#   a cursor for each file: first call a10 a20, second call a30 b11 b12 b13 b21, third call nothing
#   without a cursor: a10 b11 b12 b13 a20 b21 a30
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
version=252.39-1~deb12u2
apt-get -o APT::Sandbox::User=root download {systemd,systemd-journal-remote,libsystemd-shared}=$version libmicrohttpd12=0.9.75-6 \
    libip4tc2=1.8.9-2 libkmod2=30+20221128-1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
export LD_LIBRARY_PATH=$folder/usr/lib/x86_64-linux-gnu/systemd:$folder/usr/lib/x86_64-linux-gnu
bin/journalctl --version | sed --quiet 1p
mkdir journals

receive() { # HOST SECOND...
    local host=$1 second
    shift
    for second; do
        printf '%s\n' "__REALTIME_TIMESTAMP=17000000${second}000000" "__MONOTONIC_TIMESTAMP=${second}000000" \
            "_BOOT_ID=$(printf '1%031x' "0x$host")" "_MACHINE_ID=$(printf '2%031x' "0x$host")" "_HOSTNAME=$host" "MESSAGE=$host$second" ""
    done | lib/systemd/systemd-journal-remote --output "$folder/journals/remote-$host.journal" - 2>>log
}
show() { bin/journalctl --quiet --output cat "$@"; }
together=() apart=()
call() {
    local entries file
    entries=$(show --directory journals --cursor-file cursor | xargs)
    together+=("${entries:-nothing}")
    entries=$(for file in journals/*.journal; do show --file "$file" --cursor-file "${file#*/}.cursor"; done | xargs)
    apart+=("${entries:-nothing}")
}
check() { # NAME SEEN EXPECTED
    echo "$1: $2"
    [ "$2" = "$3" ] || { echo "this has changed" >&2; exit 1; }
}
calls() { echo "first call $1, second call $2, third call $3"; }

receive a 10 20
call
receive b 11 12 13 21
receive a 30
call
call

check "one cursor for the folder" "$(calls "${together[@]}")" "$(calls "a10 a20" "b21 a30" nothing)"
check "a cursor for each file" "$(calls "${apart[@]}")" "$(calls "a10 a20" "a30 b11 b12 b13 b21" nothing)"
check "without a cursor" "$(show --directory journals | xargs)" "a10 b11 b12 b13 a20 b21 a30"
