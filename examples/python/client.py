"""A blocking client for the RPC protocol in docs/rpc.md. docs/applications.md shows how to use it.

It needs Python 3.10 or later, and `pip install msgpack`. Like the CLI, it reads the agent's address from SERF_RPC_ADDR and the
auth token from SERF_RPC_AUTH. Requests and resumed streams need a serfling agent; everything else also works with Serf.
"""

import collections
import itertools
import os
import pathlib
import socket
import time

import msgpack

HAS_RESPONSE_BODY = {
    "members", "members-filtered", "join", "stats", "get-coordinate", "request",
    "list-keys", "install-key", "use-key", "remove-key",
}
ERRORS_WITHOUT_BODY = {"Handshake required", "Authentication required"}


class RpcError(Exception):
    """The agent responded with an error. For a request, `ran` says whether the handler has run: "yes", "no" or "maybe"."""

    def __init__(self, message, ran=None):
        super().__init__(message)
        self.ran = ran


class Client:
    """One connection to an agent. It sends one command at a time, and buffers records until you ask for them."""

    def __init__(self, address=None, token=None):
        host, port = (address or os.environ.get("SERF_RPC_ADDR", "127.0.0.1:7373")).rsplit(":", 1)
        self._socket = socket.create_connection((host.strip("[]"), int(port)))
        self._unpacker = msgpack.Unpacker(raw=False)
        self._seqs = itertools.count()
        self._records = collections.defaultdict(collections.deque)
        self.call("handshake", {"Version": 1, "Extended": True})
        if token := token or os.environ.get("SERF_RPC_AUTH"):
            self.call("auth", {"AuthKey": token})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._socket.close()

    def members(self):
        return self.call("members")["Members"]

    def event(self, name, payload=b""):
        """Sends an event to all members."""
        self.call("event", {"Name": name, "Payload": payload})

    def request(self, member, name, payload=b"", timeout=5.0):
        """Calls one member and returns its response. Raises RpcError if the call fails, or after `timeout` seconds."""
        body = {"Node": member, "Name": name, "Payload": payload, "Timeout": int(timeout * 1e9)}
        return self.call("request", body)["Payload"] or b""

    def respond(self, record, payload=b"", error=""):
        """Answers a request or query, or reports an error. Returns False if the agent rejects that, usually as too late."""
        try:
            self.call("respond", {"ID": record["ID"], "Payload": payload, "Error": error})
        except RpcError:
            return False
        return True

    def call(self, command, body=None):
        """Sends any command, and returns the response body if the command has one."""
        return self._exchange(next(self._seqs), command, body)

    def subscribe(self, command, body):
        """Sends `stream`, `monitor` or `query`, and returns an iterator over its records."""
        seq = next(self._seqs)
        self._exchange(seq, command, body)
        return self._iterate(seq)

    def _exchange(self, seq, command, body):
        objects = [{"Command": command, "Seq": seq}] + ([] if body is None else [body])
        self._socket.sendall(b"".join(msgpack.packb(item, use_bin_type=True) for item in objects))

        # Records for earlier subscriptions may arrive before the response.
        while (header := self._read())["Seq"] != seq:
            self._buffer_record(header)

        # The body must be read even if the command failed.
        error = header["Error"]
        has_body = command in HAS_RESPONSE_BODY and error not in ERRORS_WITHOUT_BODY
        response = self._read() if has_body else None
        if error:
            raise RpcError(error, response and response.get("Ran"))
        return response

    def _iterate(self, seq):
        while True:
            while not self._records[seq]:
                self._buffer_record(self._read())
            record = self._records[seq].popleft()
            if record.get("Type") == "done":
                del self._records[seq]
                return
            yield record

    def _buffer_record(self, header):
        self._records[header["Seq"]].append(self._read())

    def _read(self):
        """Returns the next MessagePack object from the socket."""
        while True:
            for item in self._unpacker:
                return item
            data = self._socket.recv(65536)
            if not data:
                raise ConnectionError("the agent closed the connection")
            self._unpacker.feed(data)


def follow(event_filter, handle, position_file, prefetch=1, address=None, token=None):
    """Calls `handle(client, record)` for each record of a stream, and reconnects whenever the connection is lost.

    The stream's position is saved in `position_file` after each record is handled, so the next run of this program continues
    from there. `prefetch` is the number of requests that may wait here for `handle`, instead of in the agent.
    """
    path, new_path = pathlib.Path(position_file), pathlib.Path(f"{position_file}.new")
    while True:
        stream = {"Type": event_filter, "After": path.read_text() if path.exists() else "", "Prefetch": prefetch}
        try:
            with Client(address, token) as client:
                for record in client.subscribe("stream", stream):
                    if record["Event"] != "progress":
                        handle(client, record)
                    if position := record.get("Position"):
                        new_path.write_text(position)
                        new_path.replace(path)
        except ConnectionError:
            time.sleep(1)
