#!/usr/bin/env python3
"""A minimal client for the RPC protocol described in docs/rpc.md.

Start an agent, run `pip install msgpack`, and then run this file. Like the CLI, it reads the agent's address from
SERF_RPC_ADDR and the auth token from SERF_RPC_AUTH.
"""

import collections
import ipaddress
import itertools
import os
import socket

import msgpack

HAS_RESPONSE_BODY = {
    "members", "members-filtered", "join", "stats", "get-coordinate",
    "list-keys", "install-key", "use-key", "remove-key",
}
ERRORS_WITHOUT_BODY = {"Handshake required", "Authentication required"}


class RpcError(Exception):
    """The agent responded with an error."""


class Client:
    """A blocking client that sends one request at a time, and buffers records until you ask for them."""

    def __init__(self, host, port, token=None):
        self._socket = socket.create_connection((host, port))
        self._unpacker = msgpack.Unpacker(raw=False)
        self._seqs = itertools.count()
        self._records = collections.defaultdict(collections.deque)
        self.call("handshake", {"Version": 1})
        if token:
            self.call("auth", {"AuthKey": token})

    def call(self, command, body=None):
        """Sends a request and returns the response body, if the command has one."""
        return self._request(next(self._seqs), command, body)

    def subscribe(self, command, body):
        """Sends `stream`, `monitor` or `query`, and returns an iterator over its records."""
        seq = next(self._seqs)
        self._request(seq, command, body)
        return self._iterate(seq)

    def _request(self, seq, command, body):
        objects = [{"Command": command, "Seq": seq}] + ([] if body is None else [body])
        self._socket.sendall(b"".join(msgpack.packb(item, use_bin_type=True) for item in objects))

        # Records for earlier subscriptions may arrive before the response.
        while (header := self._read())["Seq"] != seq:
            self._buffer_record(header)

        # The body must be read even if the request failed.
        error = header["Error"]
        has_body = command in HAS_RESPONSE_BODY and error not in ERRORS_WITHOUT_BODY
        response = self._read() if has_body else None
        if error:
            raise RpcError(error)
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


def main():
    host, port = os.environ.get("SERF_RPC_ADDR", "127.0.0.1:7373").rsplit(":", 1)
    client = Client(host.strip("[]"), int(port), os.environ.get("SERF_RPC_AUTH"))

    for member in client.call("members")["Members"]:
        address = ipaddress.ip_address(member["Addr"])
        address = getattr(address, "ipv4_mapped", None) or address
        print("member:", member["Name"], address, member["Status"])

    # Send an event, and receive it on a stream.
    events = client.subscribe("stream", {"Type": "user:greeting"})
    client.call("event", {"Name": "greeting", "Payload": b"hello"})
    print("event:", next(events)["Payload"].decode())

    # Send a query, respond to it, and collect the responses until the timeout.
    queries = client.subscribe("stream", {"Type": "query:ping"})
    results = client.subscribe("query", {"Name": "ping", "Timeout": 5 * 10**9})
    client.call("respond", {"ID": next(queries)["ID"], "Payload": b"pong"})
    for result in results:
        print("response:", result["From"], (result["Payload"] or b"").decode())


if __name__ == "__main__":
    main()
