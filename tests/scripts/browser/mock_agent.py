"""A mock agent that serves the real status page with 300 members, including long names, IPv6 addresses, many tags and markup."""

import contextlib
import http.server
import json
import math
import pathlib
import random
import threading

PAGE = pathlib.Path(__file__).parents[3] / "src/server/http/ui.html"
HOSTILE = "<img src=x onerror=document.title='owned'>\u202e\n\"'&"
HOURS = 3600


def member(number, rng):
    """Every tenth member has a 63-character name, every seventh an IPv6 address, and every fifth ten tags."""
    role = rng.choice(["web", "db", "cache", "queue", "backup"])
    name = f"{role}{number}" if number % 10 else (f"{role}{number}-" + "abcdefghijkl-" * 5)[:63]
    address = f"10.0.{number // 250}.{number % 250 + 1}" if number % 7 else f"2001:db8:85a3:1234:5678:8a2e:{number:x}:7334"
    tags = {"role": role, "dc": rng.choice(["east", "west"])}
    if number % 5 == 0:
        tags |= {f"tag{at}": "v" * (at * 4) for at in range(8)}
    if number == 6:
        name, tags = HOSTILE, {HOSTILE: HOSTILE}
    versions = {f"{kind}{which}": 5 for kind in ("Protocol", "Delegate") for which in ("Min", "Max", "Cur")}
    return {"Name": name, "Addr": address, "Port": 7946, "Tags": tags, "Status": 1, "Version": "0.1.0", **versions}


def cluster():
    rng = random.Random(1)
    members = [member(number, rng) for number in range(1, 301)]
    for at, status, seconds in [(69, 4, 700), (2, 4, 30 * HOURS), (150, 3, 5000), (299, 3, 90)]:
        members[at] |= {"Status": status, "StatusSeconds": seconds, "StatusFrom": members[4]["Name"]}
    members[2]["StatusWhy"] = "refused a TCP connection"
    members[8]["RunsSerf"] = True
    coordinates = []
    for at, node in enumerate(members):
        position = [rng.gauss(0.004 * (at % 3), 0.001) for _ in range(8)]
        coordinates.append({"Node": node["Name"], "Segment": "", "Coord": {"Adjustment": 0, "Error": 0.1, "Height": 1e-5, "Vec": position}})
    return members, coordinates


class Agent(http.server.ThreadingHTTPServer):
    """Responds until `is_dead` is set, and then closes connections without a response."""

    daemon_threads = True
    request_queue_size = 64
    uptime = 50 * HOURS

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.is_dead = False
        self.tcp_only_name = "backup8"
        self.members, self.coordinates = cluster()
        self.base = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def response(self, path):
        if path.startswith("/v1/agent/members"):
            return self.members
        if path.startswith("/v1/coordinate"):
            return self.coordinates
        if path.startswith("/v1/agent/history"):
            return self.history()
        gossip = {"outage": "0", "events_lost": "0"}
        serf = {"health_score": "0", "encrypted": "true", "intent_queue": "0", "event_queue": "3", "query_queue": "0"}
        suspects = {self.members[3]["Name"]: f"from={self.members[0]['Name']},{self.members[6]['Name']}"}
        rpc = {"clients": "3", "streams": "1", "dropped": "0"}
        problems = {"member-failed": "Failed: queue3. Hint: Ask why.", "tcp-only": f"Responding over TCP but not UDP: {self.tcp_only_name}. Hint: Check that firewalls allow UDP."}
        stats = {"gossip": gossip, "serf": serf, "rpc": rpc, "suspects": suspects, "problems": problems, "problem_members": {self.members[6]["Name"]: "tcp-only"}, "process": {}, "handlers": {}, "runtime": {"version": "serfling0.1.0"}}
        return {"Config": {"ReadOnly": False}, "Member": self.members[0], "Stats": stats}

    def history(self):
        def sample(at):
            waves = int(600 * math.sin(at / 900) + at * 2)
            return [at, [waves * 9, waves * 8, at * 900, at, at, int(at / 40), 2 + int(at / 4000) % 3, 2, len(self.members), int(at / 7), int(at / 3)]]

        ages = sorted({round(self.uptime * (at / 120) ** 4) for at in range(1, 120)}, reverse=True)
        keys = "packets_in packets_out probe_ack_micros probe_acks probes probes_failed failed left members events requests"
        return {"Keys": keys.split(), "Samples": [sample(self.uptime - age) for age in ages], "Now": sample(self.uptime)}

    def events(self, last):
        """Yields server-sent events. The history is replayed only if the client sent no `last` event ID."""
        history = [
            (1, "member-join", {"Members": self.members[:16]}),
            (2 * HOURS, "member-failed", {"Members": [self.members[4]]}),
            (2 * HOURS + 200, "member-join", {"Members": [self.members[4]]}),
            (20 * HOURS, "member-failed", {"Members": [self.members[2]]}),
            (self.uptime - 800, "user", {"Name": "deploy", "Payload": "", "Text": "1.4.2"}),
            (self.uptime - 700, "member-failed", {"Members": self.members[69:70]}),
            (self.uptime - 60, "user", {"Name": HOSTILE, "Payload": "", "Text": HOSTILE}),
            (self.uptime - 30, "query", {"Name": "load", "Payload": "", "Text": ""}),
        ]
        yield f"id: {last or '7-0'}\nevent: hello\ndata: {json.dumps({'At': self.uptime})}\n\n"
        for number, (at, kind, data) in enumerate(history if last is None else [], 1):
            yield f"id: 7-{number}\nevent: {kind}\ndata: {json.dumps({'Event': kind, 'At': at, **data})}\n\n"


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.server.is_dead:
            return
        self.send_response(200)
        if self.path.startswith("/ui/"):
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(PAGE.read_bytes())
        elif self.path.startswith("/v1/event/stream"):
            self.end_headers()
            for event in self.server.events(self.headers["Last-Event-ID"]):
                self.wfile.write(event.encode())
        else:
            self.end_headers()
            self.wfile.write(json.dumps(self.server.response(self.path)).encode())

    def handle(self):
        # The browser drops its connections when it leaves a page.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass
