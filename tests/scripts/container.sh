# tests/task container [IMAGE]
#
# Runs the container image from dist/release on Docker Engine, in a cluster with a Serf agent. The agent is PID 1 in the
# container. Handlers use BusyBox's shell, because the image has none.
require_root
require docker:docker.io /bin/busybox:busybox-static ps:procps
docker version >/dev/null || fail "this task needs a running Docker Engine"
require_tool serf
image=${1:-$(echo target/publish/serfling-*-container-amd64.tar)}
[ -f "$image" ] || fail "$image does not exist; build it with: dist/release x86_64"

trap 'docker rm --force serfling-test >/dev/null 2>&1; kill $(jobs -p) 2>/dev/null || true' EXIT

# expect DESCRIPTION COMMAND...: waits until the command succeeds.
expect() {
  wait_until "${@:2}" || fail "timed out waiting until $1. The agent's log: $(docker logs serfling-test 2>&1)"
  passed "$1"
}
in_container() { docker exec serfling-test serfling "$@" -rpc-addr=127.77.0.2:27373; }
has_status() { serf members -rpc-addr=127.77.0.1:27373 | grep "^contained .* $1 " >/dev/null; }
responds() { serf query -rpc-addr=127.77.0.1:27373 -timeout=2s whoami | grep "Response from 'contained': contained" >/dev/null; }
# Processes in the container besides the agent.
children() { ps --no-headers --ppid "$agent_pid" -o stat,args; }
has_orphan() { children | grep "sleep 3" >/dev/null; }
has_no_children() { ! children >/dev/null; }

name=$(docker load --quiet --input "$image" | sed -n 's/^Loaded image: //p' | sed -n 1p)
passed "$name: $(docker image inspect --format '{{.Size}}' "$name") bytes, $(stat -c %s "$image") compressed"

serf agent -node=reference -bind=127.77.0.1:27946 -rpc-addr=127.77.0.1:27373 >/dev/null &
# By default, docker raises the resource limits, which a sandbox may forbid.
docker run --detach --name serfling-test --network host --volume /bin/busybox:/bin/sh:ro \
  --ulimit nofile=1024:4096 --ulimit nproc=1024:1024 \
  "$name" -node=contained -bind=127.77.0.2:27946 -rpc-addr=127.77.0.2:27373 \
  -retry-join=127.77.0.1:27946 -retry-interval=1s \
  -event-handler='user:orphan=sleep 3 </dev/null >/dev/null 2>&1 &' -event-handler='query:whoami=echo $SERF_SELF_NAME' >/dev/null
agent_pid=$(docker inspect --format '{{.State.Pid}}' serfling-test)

expect "the agent joins the Serf agent" has_status alive
in_container members -wait=2 | sed 's/^/   /'
expect "its handler responds to a query" responds
serf event -rpc-addr=127.77.0.1:27373 orphan >/dev/null
expect "a handler leaves a process behind" has_orphan
expect "the agent reaps the orphan" has_no_children
docker stop -t 25 serfling-test >/dev/null
passed "SIGTERM stops the agent with exit code $(docker inspect --format '{{.State.ExitCode}}' serfling-test)"
expect "the agent has left the cluster" has_status left
