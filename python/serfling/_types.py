"""The values that calls and streams return."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Member:
    """A member of the cluster, with its gossip address. `status` is "alive", "leaving", "left" or "failed"."""

    name: str
    ip: str
    port: int
    status: str
    tags: dict[str, str]


@dataclass(frozen=True)
class Event:
    """An item of a stream.

    `kind` is "user" or "query", with a `name` and a `payload`; a member event such as "member-join", with `members`; or
    "gap" if events may be missing at this point. To answer queries, use `Client.serve`.

    `sender` is the member that sent a user event or a query. It is empty if that is unknown, as with a Serf agent at either
    end, so comparisons ignore it.
    """

    kind: str
    name: str = ""
    payload: bytes = b""
    members: list[Member] = field(default_factory=list)
    sender: str = field(default="", compare=False, kw_only=True)
