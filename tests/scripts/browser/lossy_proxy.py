"""A reverse proxy that forwards every request to an agent, and can lose the replies."""

import contextlib
import http.server
import re
import threading
import urllib.error
import urllib.request

FORWARDED_HEADERS = ("Accept", "Idempotency-Key", "Last-Event-ID")


class Proxy(http.server.ThreadingHTTPServer):
    """Loses the reply to the next request whose path matches `lossy_path`.

    It then responds with `error_status`, or closes the connection if that is `None`.
    Requests whose path matches `held_path` wait until `released` is set.
    """

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, upstream: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream = upstream
        self.lossy_path: str | None = None
        self.error_status: int | None = None
        self.held_path: str | None = None
        self.released = threading.Event()
        self.base = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(http.server.BaseHTTPRequestHandler):
    server: Proxy
    # Browsers repeat a request only if they had reused its connection.
    protocol_version = "HTTP/1.1"

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.held_path and re.fullmatch(self.server.held_path, self.path):
            self.server.released.wait()
        headers = {name: self.headers[name] for name in FORWARDED_HEADERS if name in self.headers}
        request = urllib.request.Request(self.server.upstream + self.path, body or None, headers, method=self.command)
        try:
            response = urllib.request.urlopen(request, timeout=30)
        except urllib.error.HTTPError as error:
            response = error
        except OSError:
            self.close_connection = True
            return
        with response:
            reply = response.read()

        if self.server.lossy_path and re.fullmatch(self.server.lossy_path, self.path):
            self.server.lossy_path = None
            if self.server.error_status:
                self.send_error(self.server.error_status)
            self.close_connection = True
            return
        self.send_response(response.status)
        self.send_header("Content-Type", response.headers["Content-Type"])
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    def handle(self) -> None:
        # The browser drops its connections when it leaves a page.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        self.forward()

    def do_PUT(self) -> None:
        self.forward()

    def log_message(self, *_: object) -> None:
        pass
