"""Follows the member list, by fetching it again after each member event or gap.

The subscription precedes the first fetch, so no change falls in between. A reconnect needs no special case, because the
stream then replays the missed events or yields a gap.

Events alone are not enough. A fetch can see a passing state, such as a member that has left, and if that member returns
quickly, a Serf agent suppresses both of its events. The status "leaving" has no event with either agent. So the list is
also rechecked with exponential backoff.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Callable
from concurrent import futures
from typing import TYPE_CHECKING, Protocol

from ._concurrency import (
    _deadline_after,
    _holding,
    _reset_after_fork,
    _seconds_until,
    _start_in_background,
)
from ._connection import _Outage, _Wakeups
from ._errors import Error, Timeout
from ._stream import Stream
from ._types import Member

if TYPE_CHECKING:
    from typing_extensions import Self

_MEMBER_EVENTS = "member-join,member-leave,member-failed,member-update,member-reap"
_RECHECK_SECONDS_MIN = 2.0
_RECHECK_SECONDS_MAX = 60.0


class _MemberSource(Protocol):
    """What a watch needs from its client."""

    def members(self) -> list[Member]: ...
    def stream(self, filters: str) -> Stream: ...


class MemberWatch:
    """An iterator over member lists, which ends when it is closed. Each list differs from the previous one.

    A watch may skip intermediate lists, but always arrives at the agent's current one, even after the agent restarts.
    While the agent is down, it yields nothing.
    """

    def __init__(self, client: _MemberSource) -> None:
        self._client = client
        self._events = client.stream(_MEMBER_EVENTS)
        self._reading = threading.Lock()
        self._last: list[Member] | None = None
        # A fetch runs in the background, because it may outlast the caller's timeout.
        self._fetch: futures.Future[list[Member]] | None = None
        self._fetch_at = time.monotonic()
        self._recheck_seconds = _RECHECK_SECONDS_MIN
        self._outage = _Outage("member watch")
        _reset_after_fork.add(self)

    @property
    def is_connected(self) -> bool:
        """See `Stream.is_connected`."""
        return self._events.is_connected

    def next(self, timeout: float | None = None) -> list[Member] | None:
        """Returns the next list, or None if the watch is closed. After a `Timeout`, the watch remains usable."""
        deadline = _deadline_after(timeout)
        with _holding(self._reading, deadline):
            while not self._events._closed.is_set():
                if self._fetch is None:
                    self._fetch_when_due(deadline)
                if self._fetch is not None:
                    members = self._wait_for_change(self._fetch, deadline)
                    if members is not None:
                        return members
                if time.monotonic() >= deadline:
                    raise Timeout(f"the members did not change within {timeout} s")
        return None

    def close(self) -> None:
        """Unsubscribes, and ends the iteration in all threads."""
        self._events.close()

    def __iter__(self) -> MemberWatch:
        return self

    def __next__(self) -> list[Member]:
        members = self.next()
        if members is None:
            raise StopIteration
        return members

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _after_fork(self) -> None:
        self._reading = threading.Lock()
        self._fetch = None

    def _poll(self, wakeups: _Wakeups, start_fetch: Callable[[], futures.Future[list[Member]]]) -> list[Member] | None:
        """`next` for an event loop. Returns None instead of waiting."""
        while not self._events._closed.is_set():
            if self._fetch is None:
                while self._events._poll(wakeups):
                    self._fetch_at = time.monotonic()
                if time.monotonic() < self._fetch_at:
                    wakeups.wake_at(self._fetch_at)
                    break
                self._fetch = start_fetch()
            if not self._fetch.done():
                wakeups.wake_after(self._fetch)
                break
            members = self._wait_for_change(self._fetch, 0)
            if members is not None:
                return members
        return None

    def _fetch_when_due(self, deadline: float) -> None:
        # After the first event, this takes all that have already arrived, because one fetch covers them.
        with contextlib.suppress(Timeout):
            while self._events.next(_seconds_until(min(deadline, self._fetch_at))):
                self._fetch_at = time.monotonic()
        if time.monotonic() >= self._fetch_at:
            self._fetch = _start_in_background(self._client.members)

    def _wait_for_change(self, fetch: futures.Future[list[Member]], deadline: float) -> list[Member] | None:
        """Returns None if the fetch is still running, has failed, or has found the same list."""
        # The wait is short, because neither `close` nor every signal interrupts it.
        futures.wait([fetch], min(_seconds_until(deadline), 1.0))
        if not fetch.done() or self._events._closed.is_set():
            return None
        self._fetch = None
        error = fetch.exception()
        if isinstance(error, Error):
            self._fetch_at = _deadline_after(self._outage.report(error))
            return None
        members = fetch.result()
        self._outage.end()
        has_changed = members != self._last
        if has_changed:
            # The application may edit the list that it gets.
            self._last = [dataclasses.replace(member, tags=dict(member.tags)) for member in members]
            self._recheck_seconds = _RECHECK_SECONDS_MIN
        else:
            self._recheck_seconds = min(2 * self._recheck_seconds, _RECHECK_SECONDS_MAX)
        self._fetch_at = _deadline_after(self._recheck_seconds)
        return members if has_changed else None
