"""A browser without a window, driven over WebDriver (W3C) with nothing but the standard library."""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import time
import urllib.request

PATIENCE = 30


def wait_for(what, condition):
    """Waits until `condition` returns something, and returns that."""
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        try:
            if found := condition():
                return found
        except (OSError, LookupError):
            pass
        time.sleep(0.05)
    raise AssertionError(f"gave up waiting: {what}")


class Browser:
    """Chromium by its driver; both are found on the path."""

    def __init__(self, port, width, height, dark=False):
        self.folder = tempfile.mkdtemp()
        driver = shutil.which("chromedriver")
        chromium = shutil.which("chromium") or shutil.which("google-chrome")
        if not driver or not chromium:
            raise SystemExit("this needs a browser and its driver: apt-get install chromium chromium-driver")
        self.base = f"http://127.0.0.1:{port}"
        self.driver = subprocess.Popen([driver, f"--port={port}"], stdout=subprocess.DEVNULL)
        wait_for("the driver is ready", lambda: self.call("GET", "/status")["ready"])
        arguments = [
            "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
            "--disable-component-update", "--disable-sync", f"--window-size={width},{height}", f"--user-data-dir={self.folder}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
            *(["--force-dark-mode", "--blink-settings=preferredColorScheme=0"] if dark else []),
        ]
        options = {"binary": chromium, "args": arguments}
        capabilities = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
        session = self.call("POST", "/session", {"capabilities": {"alwaysMatch": capabilities}})
        self.session = "/session/" + session["sessionId"]

    def call(self, method, path, body=None):
        data = json.dumps(body or {}).encode() if method == "POST" else None
        request = urllib.request.Request(self.base + path, data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=2 * PATIENCE) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(error.read().decode()[:500]) from error

    def open(self, address):
        self.call("POST", self.session + "/url", {"url": address})

    def window(self):
        return self.call("GET", self.session + "/window")

    def open_tab(self, address):
        """Opens an address in a new tab, which stays in the background. Returns the tab."""
        before = self.window()
        tab = self.call("POST", self.session + "/window/new", {"type": "tab"})["handle"]
        self.switch(tab)
        self.open(address)
        self.switch(before)
        return tab

    def switch(self, window):
        self.call("POST", self.session + "/window", {"handle": window})

    def run(self, script):
        """What a script returns, run in the page."""
        return self.call("POST", self.session + "/execute/sync", {"script": script, "args": []})

    def resize(self, width, height):
        self.call("POST", self.session + "/window/rect", {"width": width, "height": height})

    def act(self, selector, action, body):
        found = self.call("POST", self.session + "/element", {"using": "css selector", "value": selector})
        self.call("POST", f"{self.session}/element/{next(iter(found.values()))}/{action}", body)

    def type(self, selector, text):
        """Types as a person does, with keys."""
        self.act(selector, "value", {"text": text})

    def click(self, selector):
        self.act(selector, "click", {})

    def screenshot(self, path):
        picture = self.call("GET", self.session + "/screenshot")
        with open(path, "wb") as file:
            file.write(base64.b64decode(picture))

    def complaints(self):
        """What the browser's console says: errors of the script, and what the page's policy refused."""
        lines = self.call("POST", self.session + "/se/log", {"type": "browser"})
        return [line["message"] for line in lines if line["level"] == "SEVERE"]

    def close(self):
        try:
            self.call("DELETE", self.session)
        finally:
            self.driver.terminate()
            self.driver.wait()
            shutil.rmtree(self.folder, ignore_errors=True)
