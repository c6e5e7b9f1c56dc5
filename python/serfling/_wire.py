"""The RPC protocol's messages, without I/O: validates and encodes commands, and parses responses and records."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal, TypeVar, cast

import msgpack  # type: ignore[import-untyped]

from ._errors import Error, Timeout
from ._types import Event, Member

_COMMANDS_WITHOUT_BODY = {"members", "stats", "leave", "list-keys", "withdraw", "versions"}
_COMMANDS_WITH_RESPONSE_BODY = {
    "members", "members-filtered", "join", "stats", "get-coordinate", "request", "query-targets", "versions",
    "list-keys", "install-key", "use-key", "remove-key",
}
# These can fail after a partial success. The agent rejects any other command as a whole.
_OPERATIONS = {"tags", "join", "leave", "force-leave", "install-key", "use-key", "remove-key"}
_TEXT = (str, bytes, bytearray, memoryview)
_SCALARS = {str, bytes, int}
# The types of the commands' fields. Lists and maps contain text.
_FIELD_TYPES: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(["Name", "Node", "Status", "Payload", "Type", "After", "Key", "AuthKey"], _TEXT),
    **dict.fromkeys(["Coalesce", "Replay", "Prune"], (bool,)),
    **dict.fromkeys(["Timeout", "Prefetch", "ID", "Stop"], (int,)),
    **dict.fromkeys(["DeleteTags", "FilterNodes", "Existing"], (list, tuple)),
    **dict.fromkeys(["Tags", "FilterTags"], (dict,)),
}
_ERRORS_WITHOUT_BODY = {"Handshake required", "Authentication required", "Unsupported command"}
_REQUEST_TOO_LARGE_PREFIX = "the request exceeds the limit"
# The limit of an agent with the smallest memory budget.
_COMMAND_BYTES_MAX = 128 * 1024
_TAGS_BYTES_MAX = 512

_Body = dict[str, Any]
_T = TypeVar("_T")


@dataclass
class _Message:
    """The response to `command`, or else a record."""

    seq: int
    command: str | None
    error: str
    body: _Body
    unconfirmed_events: int

    def result(self) -> _Body:
        if self.unconfirmed_events:
            raise Error(f"the node has left, but no member has confirmed its last {self.unconfirmed_events} events", "yes")
        if not self.error:
            return self.body
        status = _optional_field(self.body, "Status", str)
        reason = _optional_field(self.body, "Reason", str)
        ran = _optional_field(self.body, "Ran", str)
        if self.error.startswith(_REQUEST_TOO_LARGE_PREFIX) and not status:
            raise Error(f"{self.error}; send less, or raise the agent's query_size_limit", "no")
        if not status:
            raise Error(self.error, "maybe" if self.command in _OPERATIONS else "no")
        error_type = Timeout if status in ("timed-out", "unreachable") else Error
        message = f"{status}: {reason}" if reason else status
        output = _optional_field(self.body, "Payload", bytes)
        error = error_type(message, _parse_ran(ran), status, output)
        error.reason = reason
        raise error


def _new_packer() -> msgpack.Packer:
    return msgpack.Packer(use_bin_type=True, unicode_errors="surrogateescape")


def _encode(packer: msgpack.Packer, seq: int, command: str, body: _Body) -> bytes:
    """Rejects the commands on which the agent would close the connection without a response."""
    for key, value in body.items():
        types = _FIELD_TYPES.get(key)
        kind = type(value)
        # The second test only saves time.
        if not types or (kind in _SCALARS and kind in types):
            continue
        _check_type(key, value, types)
        if isinstance(value, dict):
            _check_items(key, value.keys())
            _check_items(key, value.values())
        elif isinstance(value, (list, tuple)):
            _check_items(key, value)
    if command == "tags":
        _check_tags_size(body.get("Tags", {}))
    encoded: bytes = packer.pack({"Command": command, "Seq": seq})
    if command not in _COMMANDS_WITHOUT_BODY:
        encoded += packer.pack(body)
    if len(encoded) > _COMMAND_BYTES_MAX:
        raise Error(f"a command of {len(encoded)} bytes exceeds the limit of {_COMMAND_BYTES_MAX} bytes", "no")
    return encoded


def _check_type(subject: str, value: object, types: tuple[type, ...]) -> None:
    # To Python a bool is an int, but not to the agent.
    is_unwanted_bool = isinstance(value, bool) and bool not in types
    if is_unwanted_bool or not isinstance(value, types):
        expected = " or ".join(kind.__name__ for kind in types[:2])
        raise TypeError(f"{subject} must be {expected}, not {type(value).__name__}")


def _check_items(key: str, items: Iterable[object]) -> None:
    for item in items:
        _check_type(f"each item of {key}", item, _TEXT)


def _check_tags_size(tags: _Body) -> None:
    """Serf would save oversized tags before it rejects them, and then fail to start."""
    # In gossip, tags are a marker byte and a map in the old MessagePack format.
    size = 1 + len(msgpack.packb(tags, use_bin_type=False, unicode_errors="surrogateescape"))
    if size > _TAGS_BYTES_MAX:
        raise Error(f"the encoded length of the tags, {size} bytes, exceeds the limit of {_TAGS_BYTES_MAX} bytes", "no")


def _malformed(key: str) -> Error:
    return Error(f"invalid RPC response: the field {key!r} is missing or malformed")


def _field(body: _Body, key: str, kind: type[_T]) -> _T:
    """Returns a field of a message from the agent, where nil stands for an empty value."""
    value: Any = body.get(key)
    if isinstance(value, kind):
        return value
    if value is None and key in body:
        return kind()
    if kind is bytes and isinstance(value, str):  # Older MessagePack encoders have one type for both.
        return cast(_T, value.encode(errors="surrogateescape"))
    raise _malformed(key)


def _optional_field(body: _Body, key: str, kind: type[_T]) -> _T:
    return _field(body, key, kind) if key in body else kind()


def _parse_ran(text: str) -> Literal["yes", "no", "maybe"]:
    if text == "yes":
        return "yes"
    if text == "no":
        return "no"
    return "maybe"


def _parse_event(record: _Body) -> Event | None:
    kind = _field(record, "Event", str)
    # The ID 0 marks the copy of a request. Acting on it would run the request twice, or after its caller was told "no".
    if kind == "query" and _field(record, "ID", int) == 0:
        return None
    if kind in ("user", "query"):
        sender = _optional_field(record, "Sender", str)
        return Event(kind, _field(record, "Name", str), _field(record, "Payload", bytes), sender=sender)
    if kind in ("gap", "events-lost", "events-dropped"):
        return Event("gap")
    if kind.startswith("member-"):
        return Event(kind, members=_parse_members(record))
    return None


def _parse_members(body: _Body) -> list[Member]:
    return [_parse_member(member) for member in _field(body, "Members", list)]


def _parse_member(member: object) -> Member:
    if not isinstance(member, dict):
        raise _malformed("Addr")
    packed_ip = _field(member, "Addr", bytes)
    if len(packed_ip) not in (4, 16):
        raise _malformed("Addr")
    tags = _field(member, "Tags", dict)
    ip = ipaddress.ip_address(packed_ip)
    # Serf may send an IPv4 address in its mapped form.
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped:
        ip = ip.ipv4_mapped
    return Member(
        name=_field(member, "Name", str),
        ip=str(ip),
        port=_field(member, "Port", int),
        status=_field(member, "Status", str),
        tags={tag: _field(tags, tag, str) for tag in tags},
    )
