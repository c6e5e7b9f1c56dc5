"""Tests the status page in headless Chromium. Run it with `tests/task browser [DIRECTORY]`.

The page is tested against a real cluster of serfling and Serf agents, and against a mock agent with 300 members. With a directory,
the test also saves screenshots there. That takes two more minutes, because the charts need traffic to show.
"""

import contextlib
import fcntl
import itertools
import json
import math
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

from lossy_proxy import Proxy
from mock_agent import HOSTILE, Agent
from webdriver import Browser, wait_for

CONTRAST = pathlib.Path(__file__).with_name("contrast.js").read_text()
PROGRAM = sys.argv[1]
ESCAPE = "\ue00c"
REFUSED = "the node's host refused connections"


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
        self.commands = {}
        self.rpc_ports = {}
        self.first = None

    def start(self, name, *arguments, program=PROGRAM):
        gossip, rpc = free_ports(2)
        join = [f"-retry-join=127.0.0.1:{self.first}", "-retry-interval=1s"] if self.first else []
        self.first = self.first or gossip
        self.rpc_ports[name] = rpc
        self.commands[name] = [program, "agent", f"-node={name}", f"-bind=127.0.0.1:{gossip}", f"-rpc-addr=127.0.0.1:{rpc}", *join, *arguments]
        self.restart(name)
        return rpc

    def restart(self, name):
        """Runs an agent that is not running, with the same ports and arguments as before."""
        self.agents[name] = subprocess.Popen(self.commands[name], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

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
    """The cause that the agent or another member reports. There is none if only Serf agents have probed the member."""
    with urllib.request.urlopen(base + "/v1/agent/members", timeout=30) as response:
        own = next(member for member in json.load(response) if member["Name"] == name).get("StatusWhy")
    return own or json.loads(put(base, "/v1/agent/why/" + name))["StatusWhy"] or ""


def is_open(browser, dialog):
    return browser.run(f"return document.getElementById('{dialog}').open")


def can_send(browser):
    return browser.run("const go = document.getElementById('go'); return go.textContent == 'Send' && !go.disabled && !go.hidden")


def facts(browser, name):
    """Opens a member's panel, and returns its facts by title."""
    browser.run(f"location.hash = new URLSearchParams({{member: {json.dumps(name)}}})")
    wait_for("the panel opens", lambda: is_open(browser, "member") and text(browser, "#member-name") == name)
    return dict(browser.run("return [...document.querySelectorAll('#member dl > div')].map(fact => [...fact.children].map(part => part.textContent))"))


def fill_in(browser, kind, **fields):
    browser.click("[data-do=compose]")
    browser.click(f"[name=kind][value={kind}]")
    for field, value in fields.items():
        browser.type(f"#letter [name={field}]", value)


def review(browser, kind, **fields):
    """Fills in the form of a fresh page, and returns the confirmation or the objection."""
    browser.call("POST", browser.session + "/refresh")
    wait_for("the page is live", lambda: text(browser, "#link") == "live")
    fill_in(browser, kind, **fields)
    browser.click("#go")
    return wait_for("the page has checked the form", lambda: text(browser, "#sure").removeprefix("Checking…"))


@contextlib.contextmanager
def own_cluster(browser, *arguments):
    """Opens the page of the agent `admin` in a new cluster. Yields the cluster, the page's origin and a directory."""
    cluster, [port] = Cluster(), free_ports(1)
    base = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(cluster):
        cluster.start("admin", f"-http-addr=127.0.0.1:{port}", *(argument.replace("DIRECTORY", directory) for argument in arguments))
        wait_for("the agent responds", lambda: urllib.request.urlopen(base + "/ui/", timeout=5))
        browser.open(base + "/ui/")
        wait_for("the page shows the node", lambda: names(browser) == ["admin"])
        yield cluster, base, pathlib.Path(directory)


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
    browser.type("#filter", ESCAPE)
    wait_for("Escape clears the filter", lambda: len(names(browser)) == 8)
    browser.click("#rows [data-of='dc=west']")
    wait_for("a click on a tag filters", lambda: names(browser) == ["legacy1", "backup1", "queue1"])
    browser.type("#filter", ESCAPE)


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
        wait_for("the confirmation counts the targets", lambda: "to 6 members (5 alive)" in text(browser, "#sure"))
        # The request ends before the failure detector can notice this.
        cluster.kill("web-5")
        browser.click("#go")
        wait_for("the request finishes", lambda: text(browser, "#sure").startswith("Finished on 6 members"))
        rows = browser.run("return [...document.querySelectorAll('#outcomes li')].map(row => row.children[0].textContent + ' ' + row.children[1].textContent)")
        assert rows == ["web-2 failed", "web-4 timed-out", "web-5 unreachable", "web-6 down", "web-3 no-handler", "web-1 ok"], rows
        assert "No space left on device" in text(browser, "#outcomes")
        for name, ran in {"web-1": "yes", "web-2": "yes", "web-3": "no", "web-4": "maybe", "web-6": "no"}.items():
            assert f"Ran: {ran}" in text(browser, f"#outcomes [data-key={name}]"), text(browser, "#outcomes")
        if directory:
            browser.resize(1100, 960)
            browser.run("setTheme('light')")
            browser.screenshot(directory / "ui-outcomes.png")
            browser.resize(390, 1130)
            browser.screenshot(directory / "ui-outcomes-390.png")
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


def test_double_click(browser):
    """The second click of a double click does not act on what the first has put under the pointer."""
    with own_cluster(browser, "-event-handler=query:deploy=echo >>DIRECTORY/runs") as (_, _, directory):
        for count, pause_millis in enumerate([0, 150, 700], 1):
            review(browser, "request", name="deploy")
            browser.double_click("#go", pause_millis)
            assert is_open(browser, "send"), f"the dialog has closed after {pause_millis} ms"
            wait_for("the request finishes", lambda: "1 ok" in text(browser, "#sure"))
            assert (directory / "runs").read_text() == "\n" * count
        browser.press(ESCAPE)
        browser.click("[data-do=compose]")
        browser.double_click("#go", 0)
        wait_for("a double click on Continue confirms nothing", lambda: can_send(browser) and is_open(browser, "send"))
        browser.press(ESCAPE)
        browser.double_click("#rows .name", 0)
        assert is_open(browser, "member"), "the second click has hit the backdrop"


def test_backdrop(browser):
    """Only a click on the backdrop closes a member's panel."""
    with own_cluster(browser):
        address = facts(browser, "admin")["Address"]
        panel = browser.run("return document.getElementById('member').getBoundingClientRect()")
        line = browser.run("return document.querySelector('#member dd:has(.copy)').getBoundingClientRect()")
        middle = line["top"] + line["height"] / 2
        empty_part = (panel["left"] + 100, panel["bottom"] - 20)
        backdrop = (panel["left"] - 100, middle)

        browser.drag((line["right"] - 2, middle), (panel["left"] + 5, middle))
        assert is_open(browser, "member"), "selecting the address has closed the panel"
        assert address in browser.run("return String(getSelection())")
        for start, end in [(empty_part, empty_part), ((line["right"] - 2, middle), backdrop), (backdrop, empty_part)]:
            browser.drag(start, end)
            assert is_open(browser, "member"), f"the mouse has closed the panel between {start} and {end}"
        browser.drag(backdrop, backdrop)
        wait_for("a click on the backdrop closes the panel", lambda: not is_open(browser, "member"))


def test_closed_dialog(browser):
    """Outcomes arrive while the dialog is closed, until the operator stops waiting for them."""
    with own_cluster(browser, "-event-handler=query:deploy=until rm DIRECTORY/go; do sleep 0.1; done") as (_, _, directory):
        review(browser, "request", name="deploy")
        browser.click("#go")
        wait_for("the request runs", lambda: "1 pending" in text(browser, "#sure"))
        browser.press(ESCAPE)
        browser.click("[data-do=compose]")
        assert "pending" in text(browser, "#outcomes"), "the pending outcome is lost"
        browser.click("#back")
        (directory / "go").touch()
        wait_for("the button announces the result", lambda: text(browser, "#compose") == "Show result…")
        browser.click("[data-do=compose]")
        assert text(browser, "#sure") == "Finished on 1 member: 1 ok"

        review(browser, "request", name="deploy")
        browser.click("#go")
        wait_for("the request runs", lambda: "1 pending" in text(browser, "#sure"))
        browser.click("#stop")
        wait_for("the page stops waiting", lambda: "Stopped waiting" in text(browser, "#sure") and "unknown" in text(browser, "#outcomes"))
        assert "Ran: maybe" in text(browser, "#outcomes")
        (directory / "go").touch()
        wait_for("the handler ends", lambda: not (directory / "go").exists())


def test_lost_reply(browser):
    """The page claims that nothing was sent only if it knows, and the browser's own retry runs nothing."""
    with own_cluster(browser, "-event-handler=user:deploy,query:deploy=echo >>DIRECTORY/runs") as (_, base, directory):
        proxy = Proxy(base)
        browser.open(proxy.base + "/ui/")
        for count, (kind, status) in enumerate([("event", None), ("event", 504), ("request", None), ("request", 502)], 1):
            review(browser, kind, name="deploy")
            proxy.lossy_path, proxy.error_status = ".*/deploy.*", status
            browser.click("#go")
            wait_for(f"the {kind} may have run", lambda: "may have run" in text(browser, "#sure"))
            runs = wait_for("the handler runs", lambda: (directory / "runs").read_text()[count - 1:])
            assert runs == "\n", f"the {kind} has run {len(runs)} times"
            assert not can_send(browser)
        proxy.lossy_path = ".*_serf_rollout.*"
        review(browser, "request", name="deploy")
        browser.click("#go")
        wait_for("a failed check of the rollout lock sends nothing", lambda: text(browser, "#sure").startswith("Not sent"))


def test_retry_of_running_request(browser):
    """The agent refuses the browser's own retry with 409, which does not mean that nothing was sent."""
    with own_cluster(browser, "-event-handler=query:deploy=until rm DIRECTORY/go; do sleep 0.1; done") as (_, _, directory):
        review(browser, "request", name="deploy")
        browser.run("""const original = fetch;
            fetch = async (url, options) => {
                if (options.headers["Idempotency-Key"]) window.first = await original(url, options);
                return original(url, options);
            }""")
        browser.click("#go")
        result = wait_for("the page has a result", lambda: text(browser, "#sure").removeprefix("Sending…"))
        assert result.endswith("The request may have run: check before you send it again."), result
        (directory / "go").touch()
        wait_for("the handler ends", lambda: not (directory / "go").exists())


def test_send_form(browser):
    """The page drops spaces around the name, and explains a failure in its own words."""
    with own_cluster(browser) as (cluster, _, _):
        assert "“deploy”" in review(browser, "request", name=" deploy ")
        cluster.kill("admin")
        browser.click("#go")
        wait_for("the send fails", lambda: text(browser, "#sure") == "Not sent: the agent is not responding")
        browser.click("#back")
        fill_in(browser, "event")
        browser.click("#go")
        wait_for("the check fails", lambda: text(browser, "#sure") == "Not sent: the agent is not responding")


def test_lone_agent(browser):
    """The confirmation has a singular, and only a former member is called one."""
    with own_cluster(browser) as (cluster, base, _):
        assert review(browser, "event", name="deploy").endswith(" to 1 member? This runs its event handlers.")
        cluster.start("db")
        wait_for("both have joined", lambda: len(names(browser)) == 2)
        assert review(browser, "event", name="deploy").endswith(" to all 2 members? This runs their event handlers.")
        browser.press(ESCAPE)

        cluster.agents["db"].send_signal(signal.SIGINT)
        wait_for("the member has left", lambda: "leave db" in text(browser, "#events"))
        put(base, "/v1/agent/force-leave/db?prune")
        wait_for("the member is removed", lambda: names(browser) == ["admin"])
        for name, statement in {"db": "This node is no longer a member.", "typo": "This agent lists no member with this name."}.items():
            assert facts(browser, name) == {}
            assert statement in text(browser, "#member"), text(browser, "#member")


def test_unknown_fragment(browser):
    with own_cluster(browser) as (_, base, _):
        for name in ("show", "sort", "span"):
            for value in ("typo", "constructor", "__proto__", ""):
                browser.open(f"{base}/ui/#{name}={value}")
                browser.call("POST", browser.session + "/refresh")
                wait_for(f"{name}={value} is ignored", lambda: text(browser, "#link") == "live" and names(browser) == ["admin"])
                chosen = browser.run("return [...document.querySelectorAll('[aria-pressed=true], [aria-sort]')].map(part => part.textContent)")
                assert chosen == ["all 1", "Status", "Last hour"], (name, value, chosen)


def test_long_names(browser, directory):
    """Two pods of one deployment differ only in the end of their names."""
    with own_cluster(browser) as (cluster, _, _):
        for suffix in ("x2k9p", "q7wzt"):
            cluster.start("checkout-service-7d9f8b6c54-" + suffix)
        wait_for("all have joined", lambda: len(names(browser)) == 3)
        for width in (1920, 1280, 768, 390):
            browser.resize(width, 1130)
            cut = browser.run("return [...document.querySelectorAll('#rows .name, #rows td:first-child')].filter(part => part.scrollWidth > part.clientWidth).length")
            assert cut == 0, f"names are cut at {width}"
        check_viewport_sizes(browser, directory, "ui-names")

        longest = "checkout-service-7d9f8b6c54-x2k9p.production.eu-west-1.compute.internal"
        cluster.start(longest, "-tag=role=web", "-tag=dc=east")
        wait_for("the longest name is shown", lambda: longest in names(browser))
        for width in (1920, 1100):
            browser.resize(width, 1130)
            lines = browser.run(f"""const name = document.querySelector('#rows [data-of="{longest}"]');
                return name.offsetHeight / parseFloat(getComputedStyle(name).lineHeight)""")
            assert round(lines) <= 3, f"the name takes {lines} lines at {width}"
        check_viewport_sizes(browser, directory, "ui-longest-name")


def test_token_after_restart(browser):
    with own_cluster(browser) as (cluster, _, directory):
        cluster.kill("admin")
        wait_for("the agent is shown as unresponsive", lambda: text(browser, "#verdict") == "admin is not responding")
        (directory / "token.json").write_text('{"rpc_auth": "open sesame"}')
        cluster.commands["admin"].append(f"-config-file={directory}/token.json")
        cluster.restart("admin")
        wait_for("the page says what the agent wants", lambda: text(browser, "#verdict") == "admin needs an auth token")
        assert "respon" not in text(browser, "#link") + text(browser, "#state")
        browser.type("#key", "open sesame\n")
        wait_for("the page is live", lambda: text(browser, "#link") == "live")


def test_key_error(browser):
    with own_cluster(browser, "-encrypt=MDEyMzQ1Njc4OWFiY2RlZg==") as (_, base, _):
        proxy = Proxy(base)
        proxy.lossy_path, proxy.error_status = ".*/keyring", 502
        browser.open(proxy.base + "/ui/")
        wait_for("the page offers the keys", lambda: "List keys" in text(browser, "#health"))
        browser.click("[data-do=keys]")
        wait_for("the error is shown", lambda: "502" in text(browser, "#health"))
        browser.click("[data-do=keys]")
        wait_for("the keys replace the error", lambda: "installed on 1 of 1" in text(browser, "#health"))
        assert "status 502" not in text(browser, "#health")


def test_targets(browser):
    """Names and tags may contain spaces."""
    with own_cluster(browser) as (cluster, _, _):
        cluster.start("web 1", "-tag=team=site ops", "-event-handler=query:deploy=true")
        wait_for("both have joined", lambda: len(names(browser)) == 2)
        for fields, result in [
            ({"nodes": "web 1"}, "1 member: 1 ok"),
            ({"nodes": '"web 1" admin'}, "2 members: 1 no-handler, 1 ok"),
            ({"tags": 'team="site ops"'}, "1 member: 1 ok"),
            ({"tags": "“team=site ops”"}, "1 member: 1 ok"),
        ]:
            confirmation = review(browser, "request", name="deploy", **fields)
            assert f"to {result.split(':')[0]}?" in confirmation, (fields, confirmation)
            browser.click("#go")
            wait_for(result, lambda: text(browser, "#sure") == "Finished on " + result)


def test_validation(browser):
    """Mistakes are reported instead of the confirmation, and the form stays editable."""
    with own_cluster(browser) as (cluster, _, _):
        cluster.start("gone", "-tag=role=db")
        wait_for("both have joined", lambda: len(names(browser)) == 2)
        cluster.agents["gone"].send_signal(signal.SIGINT)
        wait_for("the member has left", lambda: "1 left" in text(browser, "#counts"))
        for kind, fields, objection in [
            ("request", {"tags": "role=none"}, "match"),
            ("request", {"tags": "role=db"}, "no target is alive"),
            ("request", {"nodes": "admin typo"}, "no member is named 'typo'"),
            ("request", {"nodes": '""'}, "no member is named ''"),
            ("request", {"tags": "role=("}, "Not sent"),
            ("request", {"tags": "role="}, "is empty"),
            ("request", {"tags": "role"}, "must have the form NAME=REGEXP"),
            ("request", {"tags": "role!=db"}, "as in NAME=a|b"),
            ("request", {"timeout": "soon"}, "timeout must be"),
            ("request", {"timeout": "0s"}, "timeout must be greater than zero"),
            ("request", {"name": "_serf_x"}, "_serf_"),
            ("request", {"payload": "x" * 1100}, "1024"),
            ("event", {"payload": "x" * 600}, "512"),
        ]:
            message = review(browser, kind, **{"name": "deploy", **fields})
            assert message.startswith("Not sent") and objection in message, (fields, message)
            assert not can_send(browser) and browser.run("return !document.querySelector('#letter [name=name]').disabled")
        assert "to 2 members (1 alive)?" in review(browser, "request", name="deploy")
        browser.click("#go")
        wait_for("the result counts the same members", lambda: text(browser, "#sure").startswith("Finished on 2 members"))


def test_output(browser):
    """A handler's tabs and line endings are layout, and its other control characters are escaped."""
    with own_cluster(browser, r"-event-handler=query:df=printf 'a\tb\r\n\r\n50%%\r100%%\r\n\033[2J\342\200\256\r\n'"):
        review(browser, "request", name="df")
        browser.click("#go")
        wait_for("the request finishes", lambda: "1 ok" in text(browser, "#sure"))
        output = browser.run("return [...document.querySelectorAll('#outcomes pre')].map(part => part.textContent).join('\\n')")
        assert output == "a\tb\n\n50%\n100%\n\\u{1b}[2J\\u{202e}", output


def test_payloads(browser):
    """Joiners stay where they shape text. Elsewhere they would make two names look the same."""
    family = "👨\u200d👩\u200d👧"
    scotland = "🏴\U000e0067\U000e0062\U000e0073\U000e0063\U000e0074\U000e007f"
    unchanged = ["می\u200cخواهم ۱۰\u200cها", "क्\u200dष", family, "❤\ufe0f\u200d🔥 👩🏽\u200d💻", scotland, "x" * 200]
    with own_cluster(browser) as (_, base, _):
        for number, (payload, expected) in enumerate([
            *zip(unchanged, unchanged),
            ("we\u200db 1\u200c2 \u200b", r"we\u{200d}b 1\u{200c}2 \u{200b}"),
            ("ی\u202e\u2066a\U000e0067", r"ی\u{202e}\u{2066}a\u{e0067}"),
            ("a\tb\r\nc", "a⇥ b↵ c"),
            ("x" * 201, "x" * 200 + "…"),
            ("x" * 199 + family * 2, "x" * 199 + family + "…"),
        ]):
            put(base, f"/v1/event/fire/text{number}", payload.encode())
            browser.run("update()")
            wait_for("the event is shown", lambda: f"text{number} " in text(browser, "#events"))
            shown = text(browser, "#events li span .quiet")
            assert shown == expected, (shown, expected)


def test_long_tags(browser, directory):
    tags = ["dc=east", "image=registry.example.com/platform/web@sha256:" + "0123456789abcdef" * 4, "role=web", "team=site ops"]
    with own_cluster(browser, *(f"-tag={tag}" for tag in tags)):
        check_viewport_sizes(browser, None, "ui-tags")
        facts(browser, "admin")
        assert browser.run("return [...document.querySelectorAll('#member .tag')].map(tag => tag.textContent)") == tags
        for width in (1440, 1100, 768, 390):
            browser.resize(width, 1130)
            assert cut_tags(browser) == [], f"tags are cut at {width}"
            if directory:
                browser.screenshot(directory / f"ui-member-{width}.png")
        browser.resize(1280, 1130)


def test_versions(browser):
    version = re.search(r"\d+\.\d+\.\d+", subprocess.check_output([PROGRAM, "version"], text=True))[0]
    with own_cluster(browser) as (cluster, _, _):
        cluster.start("peer")
        cluster.start("legacy", program="serf")
        wait_for("all have joined", lambda: len(names(browser)) == 3)
        for name in ("admin", "peer"):
            wait_for(f"{name} has a version", lambda: facts(browser, name)["Version"] == version)
        legacy = facts(browser, "legacy")
        assert legacy["Agent"] == "Serf" and "Version" not in legacy, legacy
        browser.press(ESCAPE)
        browser.type("#filter", version)
        wait_for("the filter finds a version", lambda: names(browser) == ["admin", "peer"])


def test_filter(browser):
    """The filter understands the quoting of the Send dialog, and the statuses and versions that the page shows."""
    def check(terms, expected):
        browser.type("#filter", ESCAPE + terms)
        assert sorted(names(browser)) == expected, (terms, names(browser))

    with own_cluster(browser, "-tag=team=site ops east", '-tag=limits={"cpu":2}') as (cluster, _, _):
        cluster.start("web 1", "-tag=team=site ops", r"-tag=path=C:\srv", r"-tag=tmp=C:\temp", "-tag=app_version=77.1", "-tag=db_status=ok")
        cluster.start("legacy", program="serf")
        wait_for("all have joined", lambda: len(names(browser)) == 3)
        cluster.agents["legacy"].send_signal(signal.SIGINT)
        wait_for("the member has left", lambda: "1 left" in text(browser, "#counts"))
        version = facts(browser, "admin")["Version"]
        wait_for("the peer has a version", lambda: facts(browser, "web 1")["Version"] == version)
        browser.press(ESCAPE)

        for terms in ['team="site ops"', "team=“site ops”", '"team=site ops"', '"web 1"', r'path="C:\srv"', r'tmp="C:\temp"', 'alive team="site ops" web']:
            check(terms, ["web 1"])
        # A word still matches the end of a tag's name.
        for terms in ["version=77", "status=ok"]:
            check(terms, ["web 1"])
        for terms in ["alive", "status=alive", 'status="alive"', "Status=Al", f"version={version}", f"v{version}", f"version=v{version}", "site ops"]:
            check(terms, ["admin", "web 1"])
        for terms in ["left", "status=left"]:
            check(terms, ["legacy"])
        for terms in ['team="site"', "status=failed", "version=999", "liv", '""']:
            check(terms, [])
        check('limits={"cpu":2}', ["admin"])
        # Each keystroke changes the URL, and Chromium ignores more than 200 such changes in ten seconds.
        check(" " * 300 + "legacy", ["legacy"])

        cluster.start("app", f"-tag=version={version}", "-tag=status=draining")
        browser.type("#filter", ESCAPE)
        wait_for("the member with these tags has joined", lambda: len(names(browser)) == 4)
        for terms in [f"version={version}", f'"version={version}"', "status=draining"]:
            check(terms, ["app"])
        for field, value in {"status": "alive", "version": f"v{version}"}.items():
            check(f"web {field}={value}", [])
            assert f"leave out “{field}=”" in text(browser, "#none"), text(browser, "#none")
            check(f"web {value}", ["web 1"])
        check("nobody", [])
        assert text(browser, "#none") == "No members match the filter."


def test_restarted_agent(browser):
    """An agent that has just started knows neither since when the members are alive, nor why one has failed."""
    cluster, [port] = Cluster(), free_ports(1)
    page = f"http://127.0.0.1:{port}/ui/"
    with contextlib.closing(cluster):
        cluster.start("witness", "-profile=local")
        cluster.start("db", "-profile=local")
        cluster.start("admin", "-profile=local", f"-http-addr=127.0.0.1:{port}")
        wait_for("the agent responds", lambda: urllib.request.urlopen(page, timeout=5))
        browser.open(page)
        wait_for("all have joined", lambda: len(names(browser)) == 3)
        # Only the witness sees the failure.
        cluster.kill("admin")
        cluster.kill("db")
        why = [PROGRAM, "why", f"-rpc-addr=127.0.0.1:{cluster.rpc_ports['witness']}", "db"]
        wait_for("the failure is detected", lambda: "declared the node failed" in subprocess.run(why, capture_output=True, text=True).stdout)
        cluster.restart("admin")
        wait_for("the page notices the restart", lambda: "has restarted" in text(browser, "#events"))
        for _ in ("the open page", "a reloaded page"):
            wait_for("the failure is shown", lambda: text(browser, "#verdict") == "1 of 3 members has failed")
            wait_for("the witness supplies the cause", lambda: shown_causes(browser, "db") == [REFUSED] * 2)
            assert facts(browser, "db")["Cause"] == REFUSED
            assert facts(browser, "witness")["Alive since"].endswith(" or earlier")
            assert not facts(browser, "admin")["Alive since"].endswith(" or earlier")
            browser.call("POST", browser.session + "/refresh")

        cluster.restart("db")
        wait_for("the member returns", lambda: text(browser, "#verdict") == "All 3 members are alive")
        assert "Cause" not in facts(browser, "db")
        cluster.kill("db")
        # Member events are coalesced, so a quicker return would leave no trace of the failure.
        wait_for("the failure is an event", lambda: "failed db" in text(browser, "#events"))
        cluster.restart("db")
        wait_for("an observed return has an exact time", lambda: re.fullmatch(r"[\w :]+\d", facts(browser, "db")["Alive since"]))


def test_crashed_survivor(browser, directory):
    """With nobody to ask, the cause comes from the agent's reconnects. Its snapshot does not have the time of the failure."""
    with own_cluster(browser, "-profile=local", "-snapshot=DIRECTORY/snapshot") as (cluster, _, state):
        cluster.start("db", "-profile=local")
        wait_for("the snapshot has the member", lambda: "alive: db" in (state / "snapshot").read_text())
        cluster.kill("db")
        wait_for("the failure is shown", lambda: text(browser, "#verdict") == "1 of 2 members has failed")
        assert "or earlier" not in text(browser, "#gone") + facts(browser, "db")["Since"]
        browser.press(ESCAPE)
        cluster.kill("admin")
        cluster.restart("admin")
        wait_for("the time is a bound", lambda: re.search(r"for at least .*, since [\w :]+\d or earlier", text(browser, "#gone")))
        browser.call("POST", browser.session + "/refresh")
        wait_for("the page is live", lambda: "has failed" in text(browser, "#verdict"))
        wait_for("the cause returns", lambda: shown_causes(browser, "db") == [REFUSED] * 2)
        problem = text(browser, "#problems")
        assert "Not joined" in problem and "serfling join" in problem and "seeds" not in problem, problem
        if directory:
            browser.screenshot(directory / "ui-restarted.png")
        assert facts(browser, "db")["Since"].endswith(" or earlier")
        why = subprocess.run([PROGRAM, "why", f"-rpc-addr=127.0.0.1:{cluster.rpc_ports['admin']}", "db"], capture_output=True, text=True)
        assert "host refused connections (seen by admin)" in why.stdout, why


def test_missing_snapshot_member(browser):
    """A restarted agent does not list a member of its snapshot while it looks for that member, so the page names it as a problem."""
    with own_cluster(browser, "-snapshot=DIRECTORY/snapshot") as (cluster, _, state):
        cluster.start("db")
        wait_for("the snapshot has the member", lambda: "alive: db" in (state / "snapshot").read_text())
        cluster.kill("admin")
        cluster.kill("db")
        cluster.restart("admin")
        problem = wait_for("the agent has not joined", lambda: text(browser, "#problems"))
        assert "Looking for members from the snapshot: db." in problem and "seeds" not in problem, problem
        cluster.restart("db")
        wait_for("the member returns", lambda: text(browser, "#verdict") == "All 2 members are alive")


def test_many_causes(browser):
    """The page says that it is asking, gets the causes without waiting for the queries to time out, and need not ask again."""
    cluster, [port] = Cluster(), free_ports(1)
    base = f"http://127.0.0.1:{port}"
    failed = [f"db{number}" for number in range(3)]
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(cluster):
        # Nobody confirms the witness's suspicions, so they take their longest.
        pathlib.Path(directory, "witness.json").write_text('{"probe_interval": "300ms", "probe_timeout": "100ms"}')
        # With this interval, a query outlasts the patience of `wait_for`.
        pathlib.Path(directory, "admin.json").write_text('{"gossip_interval": "3s"}')
        cluster.start("witness", "-profile=local", f"-config-file={directory}/witness.json")
        for name in failed:
            cluster.start(name, "-profile=local")
        ask_witness = lambda *words: subprocess.run([PROGRAM, words[0], f"-rpc-addr=127.0.0.1:{cluster.rpc_ports['witness']}", *words[1:]], capture_output=True, text=True).stdout
        wait_for("all have joined", lambda: ask_witness("members").count("alive") == 4)
        for name in failed:
            cluster.kill(name)
        wait_for("the failures are detected", lambda: ask_witness("members").count("failed") == 3)
        cluster.start("admin", "-profile=local", f"-config-file={directory}/admin.json", f"-http-addr=127.0.0.1:{port}")
        wait_for("the agent responds", lambda: urllib.request.urlopen(base + "/ui/", timeout=5))
        proxy = Proxy(base)
        proxy.held_path = ".*/why/.*"
        browser.open(proxy.base + "/ui/")
        wait_for("the page says that it is asking", lambda: text(browser, "#gone").count("asking the other members…") == 3)
        proxy.released.set()
        wait_for("the witness supplies the causes", lambda: text(browser, "#gone").count(REFUSED) == 3)
        proxy.released.clear()
        browser.call("POST", browser.session + "/refresh")
        wait_for("the agent has kept the causes", lambda: text(browser, "#gone").count(REFUSED) == 3)
        proxy.released.set()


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


def cut_tags(browser):
    """The tags whose text does not fit in them, or that do not fit in their cell or panel."""
    return browser.run("""return [...document.querySelectorAll('.tag')].filter(tag => tag.scrollWidth > tag.clientWidth
        || tag.getBoundingClientRect().right > tag.closest('td, dialog').getBoundingClientRect().right).map(tag => tag.textContent)""")


def check_viewport_sizes(browser, directory, name):
    """Checks that the page never overflows horizontally. Saves screenshots if a directory is given."""
    for width in (1440, 1100, 768, 390):
        browser.resize(width, 1130)
        overflow = browser.run("return document.documentElement.scrollWidth - document.documentElement.clientWidth")
        assert overflow == 0, f"{overflow} pixels too wide at {width}"
        assert browser.run("const table = document.querySelector('.wide'); return table.scrollWidth == table.clientWidth"), f"the table is too wide at {width}"
        assert cut_tags(browser) == [], f"tags are cut at {width}"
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


def test_map_labels(browser, directory):
    """Labels stay on the latency map, do not cover each other, and keep the end of a long name."""
    for count in (9, 30):
        agent = Agent()
        agent.members, agent.coordinates = agent.members[:count + 1], agent.coordinates[:count + 1]
        # The members form a spiral around the agent, so there are dots in all directions and at all distances.
        for at, (member, node) in enumerate(zip(agent.members, agent.coordinates)):
            member["Status"] = 1
            member["Name"] = node["Node"] = f"checkout-service-7d9f8b6c54-pod{at:02}" if at % 3 else f"WWW-GATEWAY-MUMBAI-pod{at:02}"
            node["Coord"]["Vec"] = [math.sqrt(at) * wave(at * 2.4) / 1000 for wave in (math.cos, math.sin)] + [0] * 6
        browser.open(agent.base + "/ui/")
        wait_for("all members are shown", lambda: len(names(browser)) == count + 1)
        for width in (1440, 390):
            browser.resize(width, 1130)
            browser.run("document.getElementById('map').scrollIntoView()")
            if directory:
                browser.screenshot(directory / f"ui-map-{count}-{width}.png")
            edges = browser.run("return document.getElementById('map').getBoundingClientRect()")
            labels = dict(browser.run("return [...document.querySelectorAll('#map g text')].map(label => [label.textContent, label.getBoundingClientRect()])"))
            for label, box in labels.items():
                is_inside = edges["left"] <= box["left"] and box["right"] <= edges["right"] and edges["top"] <= box["top"] and box["bottom"] <= edges["bottom"]
                assert is_inside, f"{label} is clipped at {width}"
            assert len(labels) >= 9 and all(re.search(r"od\d\d$", label) for label in labels), list(labels)
            for (first, a), (second, b) in itertools.combinations(labels.items(), 2):
                # The boxes include the space between lines, and the outline.
                is_covered = a["left"] < b["right"] and b["left"] < a["right"] and abs(a["top"] - b["top"]) < a["height"] * 0.7
                assert not is_covered, f"{first} covers {second} at {width}"
    browser.resize(1280, 1130)


def small_mock():
    agent = Agent()
    agent.members, agent.coordinates = agent.members[:7], agent.coordinates[:2]
    # Only the first member, which is the agent, may have a long address.
    agent.members[6]["Addr"] = "10.0.0.7"
    return agent


def open_mock(browser, agent):
    browser.open(agent.base + "/ui/")
    wait_for("all members are shown", lambda: len(names(browser)) == len(agent.members))


def test_ring_labels(browser):
    """The outer ring's label stays on the map, whether the farthest member is just inside or outside a round distance."""
    agent = small_mock()
    for distance_millis in (3.82, 3.95, 4.0, 4.1, 19.1):
        for node, x in zip(agent.coordinates, (0, distance_millis / 1000)):
            node["Coord"] |= {"Height": 0, "Vec": [x] + [0] * 7}
        open_mock(browser, agent)
        margins = browser.run("""const map = document.getElementById('map');
            return [...map.querySelectorAll(':scope > text')].map(label => label.getBBox().y - map.viewBox.baseVal.y)""")
        assert margins and min(margins) >= 0, (distance_millis, margins)


def test_row_copy(browser, directory):
    """A row confirms a copy in view, beside a short or a truncated address, without moving the columns, and despite an update."""
    agent = small_mock()
    selector = f"#rows [data-key={agent.members[0]['Name']}] .copy"
    columns = "return [...document.querySelectorAll('th')].map(title => title.getBoundingClientRect().left)"
    for version, address in {4: "10.0.0.1", 6: "2001:db8:85a3:1234:5678:8a2e:370:7334"}.items():
        agent.members[0]["Addr"] = address
        open_mock(browser, agent)
        # Without timers, the confirmation cannot expire before a slow test has seen it.
        browser.run("window.timers = []; setTimeout = callback => void timers.push(callback)")
        before = browser.run(columns)
        browser.click(selector)
        assert browser.run(columns) == before, "the columns have moved"
        browser.run("showAll()")
        is_confirmed = f"""const button = document.querySelector("{selector}"), box = button.getBoundingClientRect();
            const label = getComputedStyle(button, '::after'), end = box.right + parseFloat(label.width) - 4;
            return label.content.includes('copied') && document.elementFromPoint(end, box.top + box.height / 2) == button"""
        assert browser.run(is_confirmed), f"the confirmation is hidden beside {address}"
        if directory:
            browser.screenshot(directory / f"ui-copied-ipv{version}.png")
        browser.run("timers.splice(0).forEach(callback => callback()); showAll()")
        assert not browser.run(is_confirmed), "the confirmation stays"


def test_panel_focus(browser):
    """A change of status adds and removes facts and events in the panel. The others keep the focus and the selection."""
    with own_cluster(browser, "-profile=local") as (cluster, _, _):
        cluster.start("db", "-profile=local")
        wait_for("the join is an event", lambda: re.search(r"join[\w ,]* db", text(browser, "#events")))
        address = facts(browser, "db")["Address"]
        browser.run("document.querySelector('#member dd .copy').focus()")

        def check(selector, change, event):
            selected = browser.run(f"getSelection().selectAllChildren(document.querySelector('{selector}')); return String(getSelection())")
            change("db")
            wait_for(f"the panel shows the event {event}", lambda: text(browser, "#member li b") == event)
            assert selected and browser.run("return [document.activeElement.dataset.of, String(getSelection())]") == [address, selected]

        check("#member dd:has(.copy)", cluster.kill, "failed")
        check("#member li b", cluster.restart, "join")


def test_history(browser):
    """However a panel is closed, Back then leads to what came before the list."""
    agent = small_mock()
    failed, reporter = agent.members[2]["Name"], agent.members[4]["Name"]
    position = lambda: browser.run("return navigation.currentEntry.index")

    def open_panel(selector, name):
        browser.click(f"{selector} [data-of={name}]")
        wait_for("the panel opens", lambda: is_open(browser, "member") and text(browser, "#member-name") == name)

    def close_second_panel():
        open_panel("#member dl", reporter)
        browser.press(ESCAPE)

    first = browser.window()
    # The history of a tab has a limit, beyond which positions shift.
    browser.switch(browser.open_tab(agent.base + "/ui/"))
    wait_for("all members are shown", lambda: len(names(browser)) == len(agent.members))
    open_panel("#gone", failed)
    browser.click("#member .tag:last-child")
    wait_for("a tag closes the panel", lambda: not is_open(browser, "member"))
    start, url = position(), browser.run("return location.href")
    for close in (
        lambda: browser.click("[data-do=close]"),
        lambda: browser.press(ESCAPE),
        lambda: browser.drag((20, 20), (20, 20)),
        lambda: browser.click("#member .tag:last-child"),
        close_second_panel,
    ):
        open_panel("#gone", failed)
        close()
        wait_for("the panel leaves no step for Back", lambda: position() == start and not is_open(browser, "member"))
        assert browser.run("return location.href") == url

    # A shared link has no list before it, so closing its panel must not go back.
    facts(browser, failed)
    close_second_panel()
    wait_for("the list is shown", lambda: not is_open(browser, "member") and "member" not in browser.run("return location.hash"))
    assert position() == start + 2
    browser.call("DELETE", browser.session + "/window")
    browser.switch(first)


def wait_for_paint(browser):
    """Browsers adjust the scroll position when they paint."""
    browser.run("return new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")


def set_status(browser, member, status):
    """Changes the status of a member of the mock agent, and waits until the page shows it."""
    member.update(Status={"alive": 1, "failed": 4}[status], StatusSeconds=0)
    browser.run("listsDue = 0; update()")
    row = f"#rows [data-key={member['Name']}]"
    wait_for(f"the member is {status}", lambda: browser.run(f"return document.querySelector('{row}').className") == status)
    wait_for_paint(browser)


def close_panel(browser):
    browser.press(ESCAPE)
    wait_for("the list is back", lambda: not is_open(browser, "member") and browser.run("return !history.state"))
    wait_for_paint(browser)


def test_scroll_position(browser):
    """Closing a panel leaves the page where it is, although the summary has grown above it."""
    agent = small_mock()
    member = agent.members[1]
    browser.resize(1280, 600)
    open_mock(browser, agent)
    top = "return document.querySelector('table').getBoundingClientRect().top"
    browser.run("document.querySelector('table').scrollIntoView()")
    browser.click(f"#rows [data-of={member['Name']}]")
    set_status(browser, member, "failed")
    before = browser.run(top)
    close_panel(browser)
    assert browser.run(top) == before, f"the table has jumped from {before} to {browser.run(top)}"
    browser.run("location.reload()")
    wait_for("the position may be restored", lambda: browser.run("return history.scrollRestoration") == "auto")
    browser.resize(1280, 1130)


def test_held_enter(browser):
    """Holding Enter on a name opens its panel once."""
    agent = small_mock()
    open_mock(browser, agent)
    browser.run("document.querySelector('#rows .name').focus(); window.clicks = 0; addEventListener('click', () => clicks++)")
    browser.hold_enter(repeat_count=9)
    assert browser.run("return clicks") == 1 and is_open(browser, "member")
    close_panel(browser)


def test_summary_focus(browser):
    """The focus returns to the member's own line of the summary, although a line above it has gone."""
    agent = small_mock()
    recovering, failed = agent.members[1], agent.members[2]
    open_mock(browser, agent)
    set_status(browser, recovering, "failed")
    browser.click(f"#gone [data-of={failed['Name']}]")
    set_status(browser, recovering, "alive")
    close_panel(browser)
    assert browser.run("return document.activeElement.dataset.of") == failed["Name"]


def test_list_copy(browser):
    """On a phone, the confirmation beside the filter does not move the table."""
    open_mock(browser, small_mock())
    # The window cannot be as narrow as a phone.
    browser.resize(600, 900)
    browser.run("document.body.style.width = '360px'; setTimeout = () => {}")
    top = "return document.querySelector('table').getBoundingClientRect().top + scrollY"
    before = browser.run(top)
    browser.click("[data-do=copyShown]")
    assert "copied" in browser.run("return getComputedStyle(document.querySelector('#filter + .copy'), '::after').content")
    assert browser.run(top) == before, "the table has moved"
    browser.resize(1280, 1130)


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
        wait_for("the page asks for the token", lambda: is_open(browser, "lock"))
        assert names(browser) == []
        for _ in range(3):
            browser.press(ESCAPE)
            wait_for("the prompt survives Escape", lambda: is_open(browser, "lock"))
        browser.type("#key", "неверный\n")
        wait_for("a wrong token is rejected", lambda: browser.run("return !document.getElementById('wrong').hidden"))
        wait_for("the page asks again", lambda: is_open(browser, "lock"))
        browser.type("#key", "just löoking\n")
        wait_for("the read-only token shows the members", lambda: "keyed" in names(browser))
        assert browser.run("return document.getElementById('compose').hidden && !document.querySelector('[data-do=keys]')")
        browser.click("#relock")
        wait_for("the page asks for another token", lambda: is_open(browser, "lock"))
        browser.type("#key", "open sesame\n")
        wait_for("the members are shown", lambda: "keyed" in names(browser))
        assert not is_open(browser, "lock")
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
            # Otherwise, the Send button would still offer the result of an earlier test.
            browser.call("POST", browser.session + "/refresh")
            make_traffic(base)
        check_viewport_sizes(browser, directory, "ui")
        test_unresponsive_agent(browser, cluster)
        if directory:
            wait_for("some time has passed", lambda: re.search(r"2\d s old", text(browser, "#counts")))
            check_viewport_sizes(browser, directory, "ui-dead")
        test_outcomes(browser, directory)
        test_rollout_lock(browser)
        test_double_click(browser)
        test_backdrop(browser)
        test_closed_dialog(browser)
        test_lost_reply(browser)
        test_retry_of_running_request(browser)
        test_send_form(browser)
        test_lone_agent(browser)
        test_unknown_fragment(browser)
        test_long_names(browser, directory)
        test_key_error(browser)
        test_targets(browser)
        test_validation(browser)
        test_output(browser)
        test_payloads(browser)
        test_long_tags(browser, directory)
        test_versions(browser)
        test_filter(browser)
        test_restarted_agent(browser)
        test_crashed_survivor(browser, directory)
        test_missing_snapshot_member(browser)
        test_many_causes(browser)
        test_token_after_restart(browser)
        test_large_cluster(browser, directory)
        test_map_labels(browser, directory)
        test_ring_labels(browser)
        test_row_copy(browser, directory)
        test_panel_focus(browser)
        test_history(browser)
        test_scroll_position(browser)
        test_held_enter(browser)
        test_summary_focus(browser)
        test_list_copy(browser)
        test_auth_token(cluster)
    finally:
        if browser:
            browser.close()
        cluster.close()
    print("All browser tests passed.")


main()
