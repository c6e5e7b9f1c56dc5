"""Checks the outcomes of rollouts against what the handlers have recorded. Start it with `tests/task ledger`.

Real agents run in a network namespace. Operators roll out, interrupt, cancel and queue requests at random, while agents are
killed and the network is partitioned. Each request has an ID of its own, which its handler appends to a ledger.
"""

import collections
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PROGRAM = str(Path(sys.argv[1]).resolve())
DURATION_SECONDS = int(sys.argv[2])
TIMEOUT_SECONDS = 8
NUMBERS = range(1, 6)
# The operators connect to agent 1, which is no target.
TARGETS = {f"n{number}" for number in NUMBERS[1:]}
# Each agent has a group of its own, by which the firewall knows its sockets.
GROUP_BASE = 100

HANDLER = """
read -r id seconds effect
record() { echo "$1 $id $SERF_SELF_NAME" >> ledger; }
record started
sleep "$seconds"
record ended
case $effect in
  tag) (sleep 0.3; record updated; "$PROGRAM" tags -set "version=$id") >/dev/null 2>&1 & ;;
  restart) (sleep 0.3; kill -INT "$(cat "$SERF_SELF_NAME.pid")") >/dev/null 2>&1 & ;;
esac
"""

is_over = threading.Event()
request_ids = itertools.count()
agents = {}
results = []
counts = collections.Counter()


def environment(number):
    return {**os.environ, "PROGRAM": PROGRAM, "SERF_RPC_ADDR": f"127.0.0.{number}:7373", "SERF_RPC_AUTH": ""}


def supervise(number):
    name = f"n{number}"
    flags = [f"-node={name}", f"-bind=127.0.0.{number}", f"-rpc-addr=127.0.0.{number}:7373", f"-snapshot={name}.snapshot", "-rejoin"]
    flags += ["-retry-join=127.0.0.1", "-retry-join=127.0.0.2", "-retry-interval=1s"]
    if name in TARGETS:
        flags += ["-tag=role=web", "-event-handler=request:deploy=sh handler.sh"]
    with open(f"{name}.log", "w") as log:
        while True:
            with open("ledger", "a") as ledger:
                ledger.write(f"booted - {name}\n")
            agents[number] = subprocess.Popen(
                [PROGRAM, "agent", *flags], env=environment(number), group=GROUP_BASE + number, stdout=log, stderr=log
            )
            Path(f"{name}.pid").write_text(str(agents[number].pid))
            agents[number].wait()
            time.sleep(random.uniform(0.1, 2))


def spawn_request(flags):
    command = [PROGRAM, "request", "-format=json", f"-timeout={TIMEOUT_SECONDS}s", *flags]
    return subprocess.Popen(command, env=environment(1), text=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def deploy(flags, gate):
    request_id = str(next(request_ids))
    flags += {"none": [], "tag": [f"-wait-tag=version={request_id}"], "restart": ["-wait-restart"]}[gate]
    # A broken release never passes its gate.
    effect = gate if random.random() < 0.8 else "none"
    process = spawn_request([*flags, "deploy", f"{request_id} {random.choice([0, 0, 0.2, 1, 3])} {effect}"])
    if random.random() < 0.3:
        time.sleep(random.uniform(0.05, 2))
        process.send_signal(signal.SIGINT)
    stdout, _ = process.communicate()
    rows = json.loads(stdout)["Outcomes"] if stdout else []
    ledger_len = len(Path("ledger").read_text().splitlines())
    results.append((request_id, gate, "-tag=role=web" in flags, process.returncode, rows, ledger_len))


def roll_out():
    deploy(["-tag=role=web", f"-batch={random.choice([1, 2, 4])}"], random.choice(["none", "tag", "restart"]))


def queue_request():
    deploy([f"-node={random.choice(sorted(TARGETS))}"], "none")
    time.sleep(random.uniform(0, 1))


def cancel():
    is_over.wait(random.uniform(0, 15))
    spawn_request(["-cancel", "-tag=role=web", "deploy"]).communicate()


def inject_fault():
    is_over.wait(random.uniform(2, 20))
    number = random.choice(NUMBERS)
    if random.random() < 0.5:
        counts["kills"] += 1
        agents[number].kill()
        return
    counts["partitions"] += 1
    inbound, outbound = f"ip daddr 127.0.0.{number} th dport 7946 drop", f"meta skgid {GROUP_BASE + number} th dport 7946 drop"
    rules = "; ".join(random.choice([[inbound], [outbound], [inbound, outbound]]))
    subprocess.run(["nft", f"table inet faults {{ chain output {{ type filter hook output priority 0; {rules}; }}; }}"], check=True)
    time.sleep(random.uniform(0.5, 8))
    subprocess.run(["nft", "flush ruleset"], check=True)


def repeat(action):
    while not is_over.is_set():
        action()


def find_contradictions(ledger, request_id, gate, is_rollout, exit_code, rows, ledger_len):
    rows = {row["Node"]: row for row in rows}
    if exit_code == 0 and is_rollout and {node for node, row in rows.items() if row["Status"] == "ok"} != TARGETS:
        yield f"exit code 0 with {rows}"
    for node in TARGETS:
        row = rows.get(node, {"Status": "no row", "Ran": "no", "Reason": ""})
        start_count = ledger.count(("started", request_id, node))
        # A cancellation can end a shell before its first command.
        starts_min = int(row["Ran"] == "yes" and "canceled" not in row["Reason"])
        starts_max = int(row["Ran"] != "no")
        if not starts_min <= start_count <= starts_max:
            yield f"{node} has started {start_count} times, but reports {row}"
        elif row["Status"] == "ok" and ("ended", request_id, node) not in ledger[:ledger_len]:
            yield f"{node} is ok, but its handler has not ended"
        elif exit_code == 0 and gate != "none":
            since_start = ledger[ledger.index(("started", request_id, node)) : ledger_len]
            if {"tag": ("updated", request_id, node), "restart": ("booted", "-", node)}[gate] not in since_start:
                yield f"{node} has passed the gate '{gate}' without an update"


def main():
    os.chdir(tempfile.mkdtemp(prefix="serfling-ledger-"))
    print(f"The ledger and the logs are in {os.getcwd()}", flush=True)
    Path("handler.sh").write_text(HANDLER)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for number in NUMBERS:
        threading.Thread(target=supervise, args=[number], daemon=True).start()
    wait_command = [PROGRAM, "members", f"-wait={len(NUMBERS)}", "-timeout=60s"]
    subprocess.run(wait_command, env=environment(1), check=True, stdout=subprocess.DEVNULL)

    actions = [roll_out, queue_request, queue_request, cancel, inject_fault]
    with ThreadPoolExecutor(len(actions)) as pool:
        futures = [pool.submit(repeat, action) for action in actions]
        time.sleep(DURATION_SECONDS)
        is_over.set()
    for future in futures:
        future.result()
    # A request that is reported as not run must not start later either.
    time.sleep(TIMEOUT_SECONDS)

    ledger = [tuple(line.split()) for line in Path("ledger").read_text().splitlines()]
    contradictions = [f"request {result[0]}: {text}" for result in results for text in find_contradictions(ledger, *result)]
    for _, gate, is_rollout, exit_code, rows, _ in results:
        counts[f"rollouts with gate '{gate}' and exit code {exit_code}"] += is_rollout
        for row in rows:
            cause = next((f", {word}" for word in ["canceled", "withdrawn"] if word in row["Reason"]), "")
            counts[f"outcomes '{row['Status']}', ran: {row['Ran']}{cause}"] += 1
    for label, count in sorted((+counts).items()):
        print(f"{count:6} {label}")
    assert counts["outcomes 'ok', ran: yes"], "no request has succeeded"
    sys.exit("\n".join(contradictions) or None)


main()
