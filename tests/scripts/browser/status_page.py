"""Tests the status page in headless Chromium. Run it with `tests/task browser [DIRECTORY]`.

The page is tested against a real cluster of serfling and Serf agents, and against a mock agent with 300 members. With a directory,
the test also saves screenshots there. That takes two more minutes, because the charts need traffic to show.
"""

import fcntl
import json
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

from mock_agent import HOSTILE, Agent
from webdriver import Browser, wait_for

CONTRAST = pathlib.Path(__file__).with_name("contrast.js").read_text()
PROGRAM = sys.argv[1]


PORTS = iter(range(20_000 + os.getpid() % 113 * 100, 32_000))
LOCKS = []


def free_ports(count):
    """Reserves ports below Linux's ephemeral range. Lock files keep concurrent runs of this script apart."""
    ports = []
    while len(ports) < count:
        port = next(PORTS)
        try:
            lock = open(f"{tempfile.gettempdir()}/serfling-test-port-{port}.lock", "a")
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as opened:
                    opened.bind(("127.0.0.1", port))
        except OSError:
            continue
        LOCKS.append(lock)
        ports.append(port)
    return ports


class Cluster:
    """A cluster of serfling and Serf agents, all of which join the first agent."""

    def __init__(self):
        self.agents = {}
        self.first = None

    def start(self, name, *arguments, program=PROGRAM):
        gossip, rpc = free_ports(2)
        join = [f"-retry-join=127.0.0.1:{self.first}", "-retry-interval=1s"] if self.first else []
        self.first = self.first or gossip
        command = [program, "agent", f"-node={name}", f"-bind=127.0.0.1:{gossip}", f"-rpc-addr=127.0.0.1:{rpc}", *join, *arguments]
        self.agents[name] = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        return rpc

    def kill(self, name):
        self.agents[name].kill()
        self.agents.pop(name).wait()

    def close(self):
        for name in list(self.agents):
            self.kill(name)


def put(base, path, body=b""):
    request = urllib.request.Request(base + path, body, method="PUT")
    with urllib.request.urlopen(request, timeout=30) as response:
        return response.read()


def names(browser):
    return browser.run("return [...document.querySelectorAll('#rows tr')].map(row => row.querySelector('.name').textContent)")


def text(browser, selector):
    return browser.run(f"return document.querySelector({json.dumps(selector)}).textContent")


def shown_causes(browser, name):
    """The cause of a member's failure in the summary, and in the member's row."""
    summary = f"[...document.querySelectorAll('#gone li')].find(row => row.children[0].textContent == '{name}').children[1].textContent"
    return browser.run(f"return [{summary}, document.querySelector('#rows [data-key={name}] .status').title]")


def reported_cause(base, name):
    """The cause that the agent reports. It knows none if another member detected the failure before this one probed."""
    with urllib.request.urlopen(base + "/v1/agent/members", timeout=30) as response:
        return next(member for member in json.load(response) if member["Name"] == name).get("StatusWhy") or ""


def test_live_cluster(browser, cluster, base):
    browser.open(base + "/ui/")
    wait_for("the page shows the node", lambda: names(browser) == ["web1"])
    cluster.start("web2", "-tag", "role=web", "-tag", "dc=east")
    for name in ("db1", "db2", "cache1"):
        cluster.start(name, "-tag", "role=" + name[:-1], "-tag", "dc=east")
    for name in ("queue1", "backup1", "legacy1"):
        cluster.start(name, "-tag", "role=" + name[:-1], "-tag", "dc=west", program="serf")
    wait_for("members appear", lambda: len(names(browser)) == 8)
    wait_for("all members are alive", lambda: text(browser, "#verdict") == "All 8 members are alive")
    put(base, "/v1/event/fire/deploy", b"1.4.2")
    wait_for("an event is shown", lambda: "deploy 1.4.2" in text(browser, "#events"))

    cluster.kill("db2")
    cluster.kill("legacy1")
    wait_for("the failures are shown", lambda: text(browser, "#verdict") == "2 of 8 members have failed")
    summary = text(browser, "#gone")
    assert "db2" in summary and "reported by" in summary, summary
    assert sorted(names(browser)[:2]) == ["db2", "legacy1"], "failed members are listed first"
    wait_for("the cause is shown in the summary and in the member's row", lambda: shown_causes(browser, "db2") == [reported_cause(base, "db2")] * 2)
    assert "role=db" in text(browser, "#rows [data-key=db2]"), "a failed member keeps its tags"
    wait_for("chart values have labels", lambda: re.search(r"6 alive.*2 failed.*peak \d", text(browser, "#curves")))
    heights = set(browser.run("return [...document.querySelectorAll('#rows tr')].map(row => Math.round(row.getBoundingClientRect().height))"))
    assert max(heights) - min(heights) <= 1, f"each member has one line: {heights}"

    browser.type("#filter", "role=db east")
    wait_for("the filter works", lambda: names(browser) == ["db2", "db1"])
    browser.run("location.reload()")
    wait_for("the URL preserves the filter", lambda: names(browser) == ["db2", "db1"])
    browser.type("#filter", "\ue00c")
    wait_for("Escape clears the filter", lambda: len(names(browser)) == 8)
    browser.click("#rows [data-of='dc=west']")
    wait_for("a click on a tag filters", lambda: names(browser) == ["legacy1", "backup1", "queue1"])
    browser.type("#filter", "\ue00c")


def test_member(browser):
    browser.click("#rows [data-of=db2]")
    wait_for("a member has its own view", lambda: "Reported by" in text(browser, "#member"))
    shown = text(browser, "#member")
    assert all(fact in shown for fact in ["127.0.0.1:", "supports 2 to 5", "role=db", "failed", "join"]), shown
    browser.click("#member .copy")
    wait_for("the name is copied", lambda: "copied" in browser.run("return getComputedStyle(document.querySelector('#member .copy'), '::after').content"))
    browser.run("history.back()")
    wait_for("the back button closes the view", lambda: not browser.run("return document.getElementById('member').open"))


def test_sending(browser):
    """Nothing is sent before it is confirmed, and the Enter key alone confirms nothing."""
    for kind, name, result in [("event", "restart", "Sent."), ("request", "uptime", "no-handler")]:
        browser.click("[data-do=compose]")
        browser.click(f"[name=kind][value={kind}]")
        browser.run("document.querySelector('#letter [name=name]').value = ''")
        browser.type("#letter [name=name]", name + "\n")
        wait_for("the page asks for confirmation", lambda: f"Send the {kind} “{name}”" in text(browser, "#sure"))
        assert f"{name}" not in text(browser, "#events")
        browser.click("#go")
        wait_for("the result is shown", lambda: result in text(browser, "#sure"))
        browser.run("document.getElementById('send').close()")
        wait_for("the event list shows the name", lambda: name in text(browser, "#events"))


def test_outcomes(browser, directory):
    """A request from the page targets nodes by tag, and shows one row per node."""
    cluster, [port] = Cluster(), free_ports(1)
    handlers = {"web-1": "echo deployed $(cat)", "web-2": "echo No space left on device; exit 2", "web-3": None, "web-4": "sleep 5", "web-6": None}
    try:
        cluster.start("admin", "-tag=role=webhook", f"-http-addr=127.0.0.1:{port}")
        for name, script in handlers.items():
            cluster.start(name, "-tag=role=web", *([f"-event-handler=query:deploy={script}"] if script else []))
        page = f"http://127.0.0.1:{port}/ui/"
        wait_for("the agent responds", lambda: urllib.request.urlopen(page, timeout=5))
        browser.open(page)
        wait_for("all have joined", lambda: len(names(browser)) == 6)
        cluster.kill("web-6")
        wait_for("the failure is detected", lambda: text(browser, "#verdict") == "1 of 6 members has failed")
        cluster.start("web-5", "-tag=role=web")
        wait_for("web-5 has joined", lambda: len(names(browser)) == 7)
        browser.click("[data-do=compose]")
        browser.click("[name=kind][value=request]")
        for field, value in {"payload": "v2", "tags": "role=web", "timeout": "2s", "name": "deploy\n"}.items():
            browser.type(f"#letter [name={field}]", value)
        wait_for("the confirmation counts the targets", lambda: "to 5 matching live members" in text(browser, "#sure"))
        # The request ends before the failure detector can notice this.
        cluster.kill("web-5")
        browser.click("#go")
        wait_for("the request finishes", lambda: text(browser, "#sure").startswith("Finished"))
        rows = browser.run("return [...document.querySelectorAll('#outcomes li')].map(row => row.children[0].textContent + ' ' + row.children[1].textContent)")
        assert rows == ["web-2 failed", "web-4 timed-out", "web-5 unreachable", "web-6 down", "web-3 no-handler", "web-1 ok"], rows
        assert "No space left on device" in text(browser, "#outcomes")
        if directory:
            browser.resize(1100, 860)
            browser.run("setTheme('light')")
            browser.screenshot(directory / "ui-outcomes.png")
            browser.resize(1280, 1130)
    finally:
        cluster.close()


def test_rollout_lock(browser):
    """During a rollout, the page sends a request of the same name only to a single member."""
    cluster, [port] = Cluster(), free_ports(1)
    page = f"http://127.0.0.1:{port}/ui/"

    def send(nodes, result):
        browser.open(page)
        wait_for("both have joined", lambda: len(names(browser)) == 2)
        browser.click("[data-do=compose]")
        browser.click("[name=kind][value=request]")
        browser.type("#letter [name=nodes]", nodes)
        browser.type("#letter [name=name]", "deploy\n")
        wait_for("the page asks for confirmation", lambda: "Send the request" in text(browser, "#sure"))
        browser.click("#go")
        wait_for(result, lambda: result in text(browser, "#sure"))

    try:
        cluster.start("a", "-event-handler=query:deploy=true", f"-http-addr=127.0.0.1:{port}")
        rpc = cluster.start("b", "-event-handler=query:deploy=true")
        wait_for("the agent responds", lambda: urllib.request.urlopen(page, timeout=5))
        send("a b", "2 ok")
        command = [PROGRAM, "request", f"-rpc-addr=127.0.0.1:{rpc}", "-batch=1", "-batch-wait=10m", "deploy"]
        rollout = cluster.agents["rollout"] = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert b" ok " in rollout.stdout.readline()
        send("a b", "is running through the agent b")
        send("b", "1 ok")
    finally:
        cluster.close()


def test_no_external_resources(browser, base):
    loaded = browser.run("return performance.getEntriesByType('resource').map(entry => entry.name)")
    assert loaded and all(name.startswith((base, "data:")) for name in loaded), loaded
    assert browser.console_errors() == []


def test_unresponsive_agent(browser, cluster):
    agent = cluster.agents["web1"]
    agent.send_signal(signal.SIGSTOP)
    is_stale = lambda: (
        text(browser, "#verdict") == "web1 is not responding" and " old" in text(browser, "#counts")
        and browser.run("return getComputedStyle(document.querySelector('main > div')).filter") == "grayscale(1)"
    )
    wait_for("the agent is shown as unresponsive", is_stale)
    agent.send_signal(signal.SIGCONT)
    wait_for("the page reconnects", lambda: "have failed" in text(browser, "#verdict") and text(browser, "#link") == "live")
    cluster.kill("web1")
    wait_for("the killed agent is shown as unresponsive", is_stale)


def test_focus(browser, agent):
    """Keyboard focus and text selection survive updates that reorder the rows."""
    browser.run("document.querySelector('#rows [data-of=backup8]').focus(); getSelection().selectAllChildren(document.querySelector('#rows [data-of=backup8]'))")
    at = "return [document.activeElement.dataset.of, String(getSelection()), [...document.querySelectorAll('#rows .name')].indexOf(document.activeElement)]"
    name, selected, place = browser.run(at)
    assert (name, selected) == ("backup8", "backup8"), (name, selected)
    agent.coordinates[7]["Coord"]["Height"] += 0.5
    agent.members[69]["Status"] = 3
    wait_for("the rows are reordered", lambda: browser.run(at)[2] != place)
    assert browser.run(at)[:2] == ["backup8", "backup8"]


def test_contrast(browser):
    for theme in ("light", "dark"):
        browser.run(f"setTheme('{theme}')")
        ratio, words = browser.run(CONTRAST)
        assert ratio >= 4.5, f"{theme}: {words!r} has a contrast of {ratio:.2f}"


def test_many_tabs(browser, base):
    """Browsers allow only six connections per origin, shared by all tabs."""
    first = browser.window()
    tabs = [browser.open_tab(base + "/ui/") for _ in range(7)]
    for tab in tabs:
        browser.switch(tab)
        wait_for("each tab is live", lambda: text(browser, "#link") == "live")
        browser.call("DELETE", browser.session + "/window")
    browser.switch(first)


def check_viewport_sizes(browser, directory, name):
    """Checks that the page never overflows horizontally. Saves screenshots if a directory is given."""
    for width in (1440, 1024, 390):
        browser.resize(width, 1130)
        overflow = browser.run("return document.documentElement.scrollWidth - document.documentElement.clientWidth")
        assert overflow == 0, f"{overflow} pixels too wide at {width}"
        for theme in ("dark", "light") if directory else ():
            browser.click("#theme")
            browser.screenshot(directory / f"{name}-{width}-{theme}.png")
    browser.resize(1280, 1130)


def test_large_cluster(browser, directory):
    """300 members, some with the longest names, IPv6 addresses, ten tags, or markup."""
    agent = Agent()
    browser.open(agent.base + "/ui/")
    wait_for("all members are shown", lambda: len(names(browser)) == 300)
    assert "owned" not in browser.run("return document.title")
    statuses = browser.run("return [...document.querySelectorAll('#rows tr')].map(row => row.className)")
    assert statuses[:4] == ["failed", "failed", "suspected", "alive"] and statuses[-2:] == ["left"] * 2
    assert shown_causes(browser, agent.members[2]["Name"]) == [agent.members[2]["StatusWhy"]] * 2
    assert text(browser, "#rows tr:has(.dot.problem) .status") == "tcp-only", "a member with a problem is marked"
    assert text(browser, "#counts").endswith("; 1 running Serf") and text(browser, "#rows").count("(Serf)") == 1
    assert re.search(r"for 1 d 6 h, since \d+ \w{3} \d\d:\d\d", text(browser, "#gone")), "times of other days have a date"
    check_viewport_sizes(browser, directory, "ui-crowd")
    agent.tcp_only_name = HOSTILE
    wait_for("a problem is shown as text", lambda: re.fullmatch(r"Responding over TCP but not UDP: <img.*allow UDP\.", text(browser, "#problems")))
    test_focus(browser, agent)
    test_contrast(browser)
    agent.is_dead = True
    wait_for("the agent is shown as unresponsive", lambda: "is not responding" in text(browser, "#verdict"))
    test_contrast(browser)


def test_auth_token(cluster):
    [port] = free_ports(1)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump({"rpc_auth": "open sesame", "rpc_read_auth": "just löoking", "encrypt_key": "MDEyMzQ1Njc4OWFiY2RlZg=="}, file)
        file.flush()
        cluster.start("keyed", f"-config-file={file.name}", f"-http-addr=127.0.0.1:{port}")
        base = f"http://127.0.0.1:{port}"
        wait_for("the agent responds", lambda: urllib.request.urlopen(base + "/ui/", timeout=5))
    browser = Browser(free_ports(1)[0], 900, 700)
    try:
        browser.open(base + "/ui/")
        is_open = "return document.getElementById('lock').open"
        wait_for("the page asks for the token", lambda: browser.run(is_open))
        assert names(browser) == []
        browser.type("#key", "неверный\n")
        wait_for("a wrong token is rejected", lambda: browser.run("return !document.getElementById('wrong').hidden"))
        wait_for("the page asks again", lambda: browser.run(is_open))
        browser.type("#key", "just löoking\n")
        wait_for("the read-only token shows the members", lambda: "keyed" in names(browser))
        assert browser.run("return document.getElementById('compose').hidden && !document.querySelector('[data-do=keys]')")
        browser.click("#relock")
        wait_for("the page asks for another token", lambda: browser.run(is_open))
        browser.type("#key", "open sesame\n")
        wait_for("the members are shown", lambda: "keyed" in names(browser))
        assert not browser.run(is_open)
        browser.click("[data-do=keys]")
        wait_for("only a prefix of the encryption key is shown", lambda: "MDEy… installed on 1 of 1, primary on 1" in text(browser, "#health"))
    finally:
        browser.close()


def make_traffic(base):
    """Sends events and queries for two minutes, to fill the charts."""
    for round in range(12):
        put(base, "/v1/event/fire/deploy", f"1.4.{round + 3}".encode())
        put(base, "/v1/query/load?timeout=1s")
        time.sleep(9)


def main():
    cluster = Cluster()
    browser = None
    try:
        [port] = free_ports(1)
        base = f"http://127.0.0.1:{port}"
        cluster.start("web1", f"-http-addr=127.0.0.1:{port}", "-tag", "role=web", "-tag", "dc=east")
        wait_for("the agent responds", lambda: urllib.request.urlopen(base + "/ui/", timeout=5))
        browser = Browser(free_ports(1)[0], 1280, 1130)
        test_live_cluster(browser, cluster, base)
        test_member(browser)
        test_sending(browser)
        test_no_external_resources(browser, base)
        test_many_tabs(browser, base)
        directory = pathlib.Path(sys.argv[2]) if len(sys.argv) > 2 else None
        if directory:
            directory.mkdir(parents=True, exist_ok=True)
            make_traffic(base)
        check_viewport_sizes(browser, directory, "ui")
        test_unresponsive_agent(browser, cluster)
        if directory:
            wait_for("some time has passed", lambda: re.search(r"2\d s old", text(browser, "#counts")))
            check_viewport_sizes(browser, directory, "ui-dead")
        test_outcomes(browser, directory)
        test_rollout_lock(browser)
        test_large_cluster(browser, directory)
        test_auth_token(cluster)
    finally:
        if browser:
            browser.close()
        cluster.close()
    print("All browser tests passed.")


main()
