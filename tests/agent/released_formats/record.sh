#!/bin/sh
# Records the state files of an agent. README.md says how to run this script.
set -eu
binary=$(realpath "$1")
mkdir "$2"
output=$(realpath "$2")
old_key=AQEBAQEBAQEBAQEBAQEBAQ==
new_key=AgICAgICAgICAgICAgICAg==

ip link set lo up
work=$(mktemp -d)
cd "$work"
trap 'kill $(cat ./*.pid) 2>/dev/null || true; rm -r "$work"' EXIT

wait_for() {
    until "$@" >/dev/null 2>&1; do sleep 0.1; done
}

has_status() {
    "$binary" members -name="$1" -status="$2" | grep "$1"
}

start() {
    number=$1
    shift
    "$binary" agent -node="n$number" -bind="127.0.0.$number:9" -rpc-addr="127.0.0.$number:7373" \
        -encrypt=$old_key "$@" >"n$number.log" 2>&1 &
    echo $! >"n$number.pid"
    wait_for has_status "n$number" alive
}

echo 'echo $$ >handler.pid; exec sleep 60' >first.sh
echo true >second.sh
start 1 -snapshot=snapshot -tags-file=tags.json \
    -event-handler='user:deploy=sh first.sh' -event-handler='user:deploy=sh second.sh'
for peer in 2 3 4 5; do
    start $peer -join=127.0.0.1:9 -tag=role=db -snapshot=n$peer.snapshot
    wait_for grep "^alive: n$peer" snapshot
done

"$binary" tags -set role=web
"$binary" keys -install=$new_key
"$binary" keys -use=$new_key
"$binary" keys -remove=$old_key

"$binary" leave -rpc-addr=127.0.0.4:7373
kill -KILL "$(cat n3.pid)" "$(cat n5.pid)"
wait_for has_status n3 failed
wait_for has_status n5 failed
"$binary" force-leave -prune n5

"$binary" event -coalesce=false hello
"$binary" event -rpc-addr=127.0.0.2:7373 -coalesce=false deploy v2
wait_for test -e handler.pid
# This is what a crash would leave.
cp snapshot "$output/crashed.snapshot"
kill "$(cat n1.pid)"
wait "$(cat n1.pid)" || true
cp snapshot snapshot.keyring tags.json "$output"
