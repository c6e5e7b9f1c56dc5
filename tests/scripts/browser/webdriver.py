"""A minimal W3C WebDriver client for headless Chromium that uses only the standard library."""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import time
import urllib.request

TIMEOUT_SECONDS = 30


def wait_for(what, condition):
    """Polls `condition` until it returns a truthy value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            if found := condition():
                return found
        except (OSError, LookupError):
            pass
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting: {what}")


class Browser:
    """A Chromium session. `chromium` and `chromedriver` must be in PATH."""

    def __init__(self, port, width, height, dark=False):
        self.profile_dir = tempfile.mkdtemp()
        driver, chromium = shutil.which("chromedriver"), shutil.which("chromium")
        self.base = f"http://127.0.0.1:{port}"
        self.driver = subprocess.Popen([driver, f"--port={port}"], stdout=subprocess.DEVNULL)
        wait_for("the driver is ready", lambda: self.call("GET", "/status")["ready"])
        arguments = [
            "--headless=new", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
            "--disable-component-update", "--disable-sync", f"--window-size={width},{height}", f"--user-data-dir={self.profile_dir}",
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
            with urllib.request.urlopen(request, timeout=2 * TIMEOUT_SECONDS) as response:
                return json.load(response)["value"]
        except urllib.error.HTTPError as error:
            raise AssertionError(error.read().decode()[:500]) from error

    def open(self, url):
        self.call("POST", self.session + "/url", {"url": url})

    def window(self):
        return self.call("GET", self.session + "/window")

    def open_tab(self, url):
        """Opens a URL in a new tab, which stays in the background. Returns the tab."""
        previous = self.window()
        tab = self.call("POST", self.session + "/window/new", {"type": "tab"})["handle"]
        self.switch(tab)
        self.open(url)
        self.switch(previous)
        return tab

    def switch(self, window):
        self.call("POST", self.session + "/window", {"handle": window})

    def run(self, script):
        """Runs a script in the page and returns its result."""
        return self.call("POST", self.session + "/execute/sync", {"script": script, "args": []})

    def resize(self, width, height):
        self.call("POST", self.session + "/window/rect", {"width": width, "height": height})

    def act(self, selector, action, body):
        found = self.call("POST", self.session + "/element", {"using": "css selector", "value": selector})
        self.call("POST", f"{self.session}/element/{next(iter(found.values()))}/{action}", body)

    def type(self, selector, text):
        """Sends keystrokes to an element."""
        self.act(selector, "value", {"text": text})

    def click(self, selector):
        self.act(selector, "click", {})

    def double_click(self, selector, pause_millis):
        """Clicks twice at the place where an element is at first, whatever is there the second time."""
        found = self.call("POST", self.session + "/element", {"using": "css selector", "value": selector})
        click = [{"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0}]
        actions = [{"type": "pointerMove", "origin": found, "x": 0, "y": 0}, *click, {"type": "pause", "duration": pause_millis}, *click]
        self.call("POST", self.session + "/actions", {"actions": [{"type": "pointer", "id": "mouse", "actions": actions}]})
        self.call("DELETE", self.session + "/actions")

    def drag(self, start, end):
        """Presses the mouse button at one point of the viewport, and releases it at another. With the same point, this is a click."""
        press_at, release_at = ({"type": "pointerMove", "x": round(x), "y": round(y)} for x, y in (start, end))
        actions = [press_at, {"type": "pointerDown", "button": 0}, release_at, {"type": "pointerUp", "button": 0}]
        self.call("POST", self.session + "/actions", {"actions": [{"type": "pointer", "id": "mouse", "actions": actions}]})
        self.call("DELETE", self.session + "/actions")

    def press(self, key):
        """Presses a key, wherever the focus is."""
        actions = [{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]
        self.call("POST", self.session + "/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def hold_enter(self, repeat_count):
        """Holds Enter until it has repeated this often."""
        # ChromeDriver does not mark a repeated `keyDown` action as a repetition.
        key = {"key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13}
        presses = [{"type": "keyDown", "text": "\r", "autoRepeat": count > 0} for count in range(repeat_count + 1)]
        for event in [*presses, {"type": "keyUp"}]:
            self.call("POST", self.session + "/goog/cdp/execute", {"cmd": "Input.dispatchKeyEvent", "params": key | event})

    def screenshot(self, path):
        image = self.call("GET", self.session + "/screenshot")
        with open(path, "wb") as file:
            file.write(base64.b64decode(image))

    def console_errors(self):
        """Script errors and Content Security Policy violations from the browser console."""
        lines = self.call("POST", self.session + "/se/log", {"type": "browser"})
        return [line["message"] for line in lines if line["level"] == "SEVERE"]

    def close(self):
        try:
            self.call("DELETE", self.session)
        finally:
            self.driver.terminate()
            self.driver.wait()
            shutil.rmtree(self.profile_dir, ignore_errors=True)
