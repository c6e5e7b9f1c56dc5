"""Checks the outcomes of rollouts against what the handlers have recorded. Start it with `tests/task ledger`.

Real agents run in a network namespace. Operators roll out, follow, inspect, interrupt, stop, cancel and queue requests at random,
while agents are killed and the network is partitioned. Each request has an ID of its own, which its handler appends to a ledger.
"""

import collections
import itertools
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

PROGRAM = str(Path(sys.argv[1]).resolve())
DURATION_SECONDS = int(sys.argv[2])
TIMEOUT_SECONDS = 8
NUMBERS = range(1, 6)
# The operators connect to agent 1, which is not a target.
TARGETS = {f"n{number}" for number in NUMBERS[1:]}
# Each agent has a group of its own, by which the firewall knows its sockets.
GROUP_BASE = 100
# How long a member may be unable to report after it was killed, restarted or partitioned.
RECOVERY_SECONDS = 5
# How long after its handler each troublesome release is healthy for good. See HEALTH_HANDLER.
SECONDS_UNTIL_HEALTHY = {"loop": float("inf"), "late": 6, "canary": 6}

HANDLER = """
read -r id seconds gate effect
record() { echo "$1 $id $SERF_SELF_NAME $(date +%s.%N)" >> ledger; }
record started
release() { [ "$gate" != request ] || echo "$id $1 $(date +%s%3N)" > "$SERF_SELF_NAME.release"; }
release none
echo "output of $id"
sleep "$seconds"
record ended
if [ "$effect" = canary ]; then
  if mkdir "$id.canary" 2>/dev/null; then record canary; else effect=late; fi
fi
release "$effect"
case $effect in
  tag) (sleep 0.3; record updated; "$PROGRAM" tags -set "version=$id") >/dev/null 2>&1 & ;;
  request) (sleep 0.3; record updated; touch "$SERF_SELF_NAME.healthy.$id") >/dev/null 2>&1 & ;;
  restart) (sleep 0.3; record restarting; kill -INT "$(cat "$SERF_SELF_NAME.pid")") >/dev/null 2>&1 & ;;
esac
"""
# The release `loop` crashes two seconds after each start. With `late`, the old release answers for three more seconds.
# `canary` is like `late`, except on its first member, which already has the release, and so does not restart.
HEALTH_HANDLER = """
read -r id effect since < "$SERF_SELF_NAME.release" || exit
age=$(($(date +%s%3N) - since))
case $effect in
  loop) [ $((age % 4000)) -lt 2000 ] ;;
  late) [ $age -lt 3000 ] || [ $age -ge 6000 ] ;;
  canary) ;;
  *) test -e "$SERF_SELF_NAME.healthy.$id" ;;
esac
"""


@dataclass
class Request:
    id: str
    gate: str
    effect: str
    flags: list
    started_at: float
    # The members that the operator's agent listed as alive when the command started.
    alive: set
    exit_code: int
    rows: dict
    stderr: str
    ended_at: float

    def flag(self, name):
        return next((flag.partition("=")[2] for flag in self.flags if flag.startswith(f"-{name}=")), None)

    def is_rollout(self):
        return self.flag("batch") is not None


is_over = threading.Event()
request_ids = itertools.count()
agents = {}
results = []
# The rows of -status, each with the time by which it was printed.
status_rows = []
# The node, the start and the end of each fault.
faults = []
counts = collections.Counter()


def environment(number):
    return {**os.environ, "PROGRAM": PROGRAM, "SERF_RPC_ADDR": f"127.0.0.{number}:7373", "SERF_RPC_AUTH": ""}


def zone(node):
    return "east" if node in ("n2", "n5") else "west"


def supervise(number):
    name = f"n{number}"
    flags = [f"-node={name}", f"-bind=127.0.0.{number}", f"-rpc-addr=127.0.0.{number}:7373", f"-snapshot={name}.snapshot", "-rejoin"]
    flags += ["-retry-join=127.0.0.1", "-retry-join=127.0.0.2", "-retry-interval=1s"]
    if name in TARGETS:
        flags += ["-tag=role=web", f"-tag=zone={zone(name)}", "-event-handler=request:deploy=sh handler.sh"]
        flags += ["-event-handler=request:health=sh health.sh"]
    with open(f"{name}.log", "w") as log:
        while True:
            with open("ledger", "a") as ledger:
                ledger.write(f"booted - {name} {time.time()}\n")
            agents[number] = subprocess.Popen(
                [PROGRAM, "agent", *flags], env=environment(number), group=GROUP_BASE + number, stdout=log, stderr=log
            )
            Path(f"{name}.pid").write_text(str(agents[number].pid))
            agents[number].wait()
            time.sleep(random.uniform(0.1, 2))


def spawn_request(flags, number=1):
    command = [PROGRAM, "request", "-format=json", f"-timeout={TIMEOUT_SECONDS}s", *flags]
    return subprocess.Popen(command, env=environment(number), text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def list_alive():
    members = subprocess.run([PROGRAM, "members", "-status=alive"], check=False, env=environment(1), text=True, capture_output=True)
    return {line.split()[0] for line in members.stdout.splitlines()}


def choose_effect(gate):
    # A broken release never passes its gate.
    effect = gate if random.random() < 0.8 else "none"
    return random.choice([effect, *SECONDS_UNTIL_HEALTHY]) if effect == "request" else effect


def deploy(flags, gate, effect, interruption_probability=0.3):
    request_id = str(next(request_ids))
    gate_flags = {"none": [], "tag": [f"-wait-tag=version={request_id}"], "restart": ["-wait-restart"], "request": ["-wait-request=health"]}
    flags += gate_flags[gate] + random.choice([[], ["-follow"]])
    alive = list_alive()
    started_at = time.time()
    process = spawn_request([*flags, "deploy", f"{request_id} {random.choice([0, 0, 0.2, 1, 3])} {gate} {effect}"])
    if random.random() < interruption_probability:
        time.sleep(random.uniform(0.05, 2))
        process.send_signal(signal.SIGINT)
    stdout, stderr = process.communicate()
    rows = {row["Node"]: row for row in json.loads(stdout)["Outcomes"]} if stdout else {}
    results.append(Request(request_id, gate, effect, flags, started_at, alive, process.returncode, rows, stderr, time.time()))


def roll_out():
    flags = ["-tag=role=web", f"-batch={random.choice([1, 1, 2, 4])}", *random.choice([[], ["-by=zone"]])]
    gate = random.choice(["none", "tag", "restart", "request", "request"])
    deploy(flags, gate, choose_effect(gate))
    # An agent that is down rejects a rollout at once.
    time.sleep(0.05)


def queue_request():
    deploy([f"-node={random.choice(sorted(TARGETS))}"], "none", "none")
    time.sleep(random.uniform(0, 1))


def steer():
    # A rollout with a health check takes ten seconds per batch, and must sometimes get that far.
    is_over.wait(random.uniform(0, random.choice([15, 15, 15, 60])))
    flags = random.choice([["-cancel"], ["-stop"], ["-stop", "-cancel"]])
    spawn_request([*flags, "-tag=role=web", "deploy"], random.choice(NUMBERS)).communicate()


def inspect():
    is_over.wait(random.uniform(0, 3))
    flags = random.choice([[], ["-follow"]])
    stdout, _ = spawn_request(["-status", *flags, "deploy"], random.choice(NUMBERS)).communicate()
    status_rows.extend((row, time.time()) for row in (json.loads(stdout)["Members"] if stdout else []))


def inject_fault():
    is_over.wait(random.uniform(2, 20))
    number = random.choice(NUMBERS)
    started_at = time.time()
    if random.random() < 0.5:
        counts["kills"] += 1
        agents[number].kill()
        faults.append((f"n{number}", started_at, time.time()))
        return
    counts["partitions"] += 1
    inbound, outbound = f"ip daddr 127.0.0.{number} th dport 7946 drop", f"meta skgid {GROUP_BASE + number} th dport 7946 drop"
    rules = "; ".join(random.choice([[inbound], [outbound], [inbound, outbound]]))
    subprocess.run(["nft", f"table inet faults {{ chain output {{ type filter hook output priority 0; {rules}; }}; }}"], check=True)
    time.sleep(random.uniform(0.5, 8))
    subprocess.run(["nft", "flush ruleset"], check=True)
    faults.append((f"n{number}", started_at, time.time()))


def repeat(action):
    while not is_over.is_set():
        action()


def times(ledger, *entry):
    """When the ledger has got each entry with this verb, request ID and node."""
    return ledger.get(entry, [])


def find_contradictions(ledger, request):
    rows = request.rows
    if request.exit_code == 0 and request.is_rollout() and {node for node, row in rows.items() if row["Status"] == "ok"} != TARGETS:
        yield f"exit code 0 with {rows}"
    if "stopped by" in request.stderr and request.exit_code != 1:
        yield f"exit code {request.exit_code} after -stop"
    for node in TARGETS:
        row = rows.get(node, {"Status": "no row", "Ran": "no", "Reason": ""})
        starts = times(ledger, "started", request.id, node)
        # A cancellation can end a shell before its first command.
        starts_min = int(row["Ran"] == "yes" and "canceled" not in row["Reason"])
        starts_max = int(row["Ran"] != "no")
        if not starts_min <= len(starts) <= starts_max:
            yield f"{node} has started {len(starts)} times, but reports {row}"
        elif row["Status"] == "ok" and not any(at <= request.ended_at for at in times(ledger, "ended", request.id, node)):
            yield f"{node} is ok, but its handler has not ended"
        elif row["Status"] == "ok" and request.gate != "none" and request.effect not in SECONDS_UNTIL_HEALTHY:
            entry = ("booted", "-") if request.gate == "restart" else ("updated", request.id)
            if not any(starts[0] < at <= request.ended_at for at in times(ledger, *entry, node)):
                yield f"{node} has passed the gate '{request.gate}' without an update"

        followed = re.findall(rf"^{node} \| (output .*)", request.stderr, re.MULTILINE)
        counts["followed lines"] += len(followed)
        # After a signal or a stop, the command does not wait for the output.
        is_due = "-follow" in request.flags and row["Status"] == "ok" and request.exit_code in (0, 2)
        if followed != [f"output of {request.id}"] and (followed or (is_due and f"{node} ! missed" not in request.stderr)):
            yield f"-follow has printed {followed} for {node}"


def find_premature_passes(ledger, request):
    """Checks that a member is neither ok nor followed by another batch before its release is healthy for good."""
    if request.effect not in SECONDS_UNTIL_HEALTHY:
        return
    starts = sorted((at, node) for node in TARGETS for at in times(ledger, "started", request.id, node))
    for position, (started_at, node) in enumerate(starts):
        later_batches = starts[position + int(request.flag("batch")) :]
        is_ok = request.rows.get(node, {}).get("Status") == "ok"
        if (not later_batches and not is_ok) or times(ledger, "canary", request.id, node):
            continue
        passed_at = later_batches[0][0] if later_batches else request.ended_at
        ended_at = min(times(ledger, "ended", request.id, node), default=started_at)
        if passed_at >= ended_at + SECONDS_UNTIL_HEALTHY[request.effect]:
            counts["gates that have outlasted a late restart"] += 1
        elif any(name in ("n1", node) and begin <= passed_at and request.started_at <= end for name, begin, end in faults):
            # A partition can hide an outage.
            counts["gates that a fault may have misled"] += 1
        else:
            yield f"request {request.id}: {node} has passed its gate {passed_at - ended_at:.1f}s after the release '{request.effect}'"


def find_false_statuses(ledger):
    for row, printed_at in status_rows:
        counts[f"status rows '{row['Status']}'"] += 1
        if row["Status"] == "ok":
            request_id = row["Payload"].split()[0]
            has_ended = any(at <= printed_at for at in times(ledger, "ended", request_id, row["Node"]))
            if not has_ended or row["LastLine"] != f"output of {request_id}" or row["Sender"] != "n1":
                yield f"-status has reported {row}"


def find_overlaps(ledger):
    """Checks that at most one batch is in its handlers, and that a rollout waits for whatever was running when it started."""
    # A handler without an end was canceled, and no rollout waits for that.
    handlers = [
        (request, node, start, end)
        for request in results
        for node in TARGETS
        for start, end in zip(times(ledger, "started", request.id, node), times(ledger, "ended", request.id, node))
    ]
    for rollout, node, now, _ in handlers:
        if not rollout.is_rollout():
            continue
        running = [(request, other, start) for request, other, start, end in handlers if start <= now < end]
        batch = {other for request, other, _ in running if request is rollout}
        if len(batch) > int(rollout.flag("batch")) or (rollout.flag("by") and len(set(map(zone, batch))) > 1):
            yield f"request {rollout.id}: {sorted(batch)} have run together, despite {rollout.flags}"

        for request, other, start in running:
            is_predecessor = request.started_at < rollout.started_at if request.is_rollout() else start < rollout.started_at
            if request is rollout or not is_predecessor:
                continue
            # A fault excuses an overlap only if it keeps the rollout from seeing that handler.
            outages = [(begin, end) for name, begin, end in faults if name in ("n1", other)]
            outages += [(at, at) for (verb, _, name), ats in ledger.items() if (verb, name) == ("restarting", other) for at in ats]
            since = min(start, rollout.started_at)
            was_reachable = other in rollout.alive and not any(begin <= now and since <= end + RECOVERY_SECONDS for begin, end in outages)
            was_overdue = now > request.started_at + TIMEOUT_SECONDS and re.search(rf"outlived.*{other}", rollout.stderr)
            if was_reachable and not was_overdue:
                yield f"request {rollout.id}: has started on {node} while request {request.id} was running on {other}"
            else:
                counts["overlaps with an unreachable or overdue handler"] += 1


def main():
    os.chdir(tempfile.mkdtemp(prefix="serfling-ledger-"))
    print(f"The ledger and the logs are in {os.getcwd()}", flush=True)
    Path("handler.sh").write_text(HANDLER)
    Path("health.sh").write_text(HEALTH_HANDLER)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for number in NUMBERS:
        threading.Thread(target=supervise, args=[number], daemon=True).start()
    wait_command = [PROGRAM, "members", f"-wait={len(NUMBERS)}", "-timeout=60s"]
    subprocess.run(wait_command, env=environment(1), check=True, stdout=subprocess.DEVNULL)

    # Few rollouts of this length escape all faults and interruptions, so one runs before they begin.
    deploy(["-tag=role=web", "-batch=1"], "request", "canary", interruption_probability=0)
    assert results[0].exit_code == 0, results[0]

    actions = [roll_out, queue_request, queue_request, steer, inspect, inject_fault]
    with ThreadPoolExecutor(len(actions)) as pool:
        futures = [pool.submit(repeat, action) for action in actions]
        time.sleep(DURATION_SECONDS)
        is_over.set()
    for future in futures:
        future.result()
    # A request that is reported as not run must not start later either.
    time.sleep(TIMEOUT_SECONDS)

    ledger = collections.defaultdict(list)
    for line in Path("ledger").read_text().splitlines():
        *entry, at = line.split()
        ledger[tuple(entry)].append(float(at))
    contradictions = [f"request {request.id}: {text}" for request in results for text in find_contradictions(ledger, request)]
    contradictions += [text for request in results for text in find_premature_passes(ledger, request)]
    contradictions += [*find_false_statuses(ledger), *find_overlaps(ledger)]
    for request in results:
        counts[f"rollouts with gate '{request.gate}', effect '{request.effect}' and exit code {request.exit_code}"] += request.is_rollout()
        counts["rollouts that have waited for a handler"] += "Waiting for the handlers" in request.stderr
        counts["rollouts that -stop has ended"] += "stopped by" in request.stderr
        for row in request.rows.values():
            cause = next((f", {word}" for word in ["canceled", "withdrawn"] if word in row["Reason"]), "")
            counts[f"outcomes '{row['Status']}', ran: {row['Ran']}{cause}"] += 1
    for label, count in sorted((+counts).items()):
        print(f"{count:6} {label}")
    assert counts["outcomes 'ok', ran: yes"], "no request has succeeded"
    sys.exit("\n".join(contradictions) or None)


main()
