#!/usr/bin/env bash
# Follows docs/moving-from-etcd.md, there and back. Keys keep their history, their compaction and their leases:
# machines.sh run etcd_move.sh FOLDER_OF_ETCD

# shellcheck source=tests/clients/etcd_steps.sh
source etcd_steps.sh
export PATH=$1:$PATH

compare_histories() { # last key
    for side in at_etcd at_milonga; do
        "$side" watch '' --prefix --rev 3 --prev-kv >"$side.$1" 2>>watches.log &
        wait_for.sh 60 "the events $side" grep -qsx "end of $1" "$side.$1"
        [[ $("$side" get colour --rev 2 2>&1 || true) = *compacted* ]]
        [[ $("$side" lease timetolive "$lease" --keys) = *'TTL(3600s)'*'[session]'* ]]
    done
    cmp "at_etcd.$1" "at_milonga.$1"
}

create_etcd_certificate
step "Prepare"
start_etcd original
for colour in red green blue; do at_etcd put colour "$colour"; done
at_etcd compact 3
head -c 1000000 /dev/urandom | at_etcd put large
read -r _ lease _ < <(at_etcd lease grant 3600)
at_etcd put session open --lease "$lease"
at_etcd del colour
at_etcd put first "end of first"

move_to_milonga
compare_histories first

echo "the comparison notices a client that was not stopped"
at_etcd put late value
export -f at_etcd at_milonga
if bash -ec "$(guide.sh moving-from-etcd "Compare both sides")"; then exit 1; fi
stop_etcd

step "Start the clients"
machines.sh kill 1
at_milonga put second "end of second"
machines.sh start 1

step "The way back"
start_etcd restored
compare_histories second
