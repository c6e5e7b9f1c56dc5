"""Calls an agent with PyPI's serfclient and prints what came as JSON.

Usage: serfclient_calls.py PORT
"""

import json
import signal
import sys
import threading

from serfclient.client import SerfClient


def plain(value):
    """What JSON can hold: bytes become text."""
    if isinstance(value, bytes):
        return value.decode("latin-1")
    if isinstance(value, dict):
        return {plain(key): plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    return value


def answer(result):
    return {"head": plain(result.head), "body": plain(result.body)}


def main():
    port = int(sys.argv[1])
    out = {}

    def client():
        return SerfClient(host="127.0.0.1", port=port, timeout=10)

    one = client()
    out["members"] = answer(one.members())
    out["members filtered"] = answer(one.members(name="n1", tags={"role": "web"}))
    out["members none"] = answer(one.members(name="zz"))
    out["event"] = answer(one.event("deploy", "payload", coalesce=False))
    out["force-leave"] = answer(one.force_leave("nobody"))
    out["join"] = answer(one.join(["127.0.0.1:1"]))
    out["join"]["head"][b"Error".decode()] = "Failed to join 127.0.0.1" in str(out["join"]["head"])
    stats = answer(one.stats())
    out["stats"] = sorted(stats["body"]["serf"])

    # A stream, seen by one connection while another sends. The reference answers before the stream begins, so events
    # are sent until one arrives.
    listener = client()
    stream = listener.stream("user:release")
    out["stream"] = plain(stream.head)
    begun = threading.Event()

    def send_until_begun():
        three = client()
        while not begun.wait(0.05):
            three.event("release", "begin", coalesce=False)

    sender = threading.Thread(target=send_until_begun, daemon=True)
    sender.start()
    next(stream.body)
    begun.set()
    sender.join()
    two = client()
    for number in range(3):
        two.event("release", "payload %d" % number, coalesce=False)
    two.event("other", "no", coalesce=False)
    records = []
    for record in stream.body:
        record = plain(record.body)
        if record["Payload"] == "begin":
            continue
        records.append({key: value for key, value in record.items() if key != "LTime"})
        if len(records) == 3:
            break
    out["records"] = records
    print(json.dumps(out, sort_keys=True))


# Ends a script that waits in vain, as both clients wait for records without a limit.
signal.alarm(60)
main()
