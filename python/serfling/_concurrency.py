"""Deadlines on the monotonic clock, background threads, and the reset of inherited state after a fork."""

from __future__ import annotations

import contextlib
import math
import os
import queue
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, Protocol, TypeVar

from ._errors import Timeout

# How long after the timeout of a request or query the agent may take to report its end.
_GRACE_SECONDS = 0.25
_TIMEOUT_SECONDS_MAX = 24 * 3600

_Item = TypeVar("_Item")


class _ForkAware(Protocol):
    def _after_fork(self) -> None: ...


# A forked child replaces the locks of these objects, whose holders it lacks, and closes its copies of their sockets.
# Servers that fork from C may skip that step, so a connection also checks which process is using it.
_reset_after_fork: weakref.WeakSet[_ForkAware] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for item in _reset_after_fork:
        item._after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)


@contextlib.contextmanager
def _holding(lock: threading.Lock, deadline: float) -> Iterator[None]:
    if not lock.acquire(timeout=_seconds_until(deadline)):
        raise Timeout("timed out while another thread was waiting for the agent")
    try:
        yield
    finally:
        lock.release()


def _get_before(items: queue.SimpleQueue[_Item], deadline: float) -> _Item:
    """Takes the next item. Raises `queue.Empty` at the deadline."""
    # If a signal arrives just before a wait, Python runs its handler only afterward. So each wait is short.
    while _seconds_until(deadline) > 1.0:
        with contextlib.suppress(queue.Empty):
            return items.get(timeout=1.0)
    seconds = _seconds_until(deadline)
    # In Python 3.10, a timeout of zero can block forever.
    return items.get(block=seconds > 0, timeout=seconds)


def _run_in_background(action: Callable[[], None]) -> None:
    """For signal handlers and finalizers, which may have interrupted a thread that holds a lock."""
    threading.Thread(target=action, daemon=True).start()


def _start_in_background(action: Callable[[], _Item]) -> futures.Future[_Item]:
    """Unlike an executor, this never queues the action behind others, and does not delay the interpreter's exit."""
    outcome: futures.Future[_Item] = futures.Future()

    def run() -> None:
        try:
            outcome.set_result(action())
        except BaseException as error:
            outcome.set_exception(error)

    _run_in_background(run)
    return outcome


def _when_collected(owner: object, action: Callable[[], None]) -> weakref.finalize[Any, Any]:
    finalizer = weakref.finalize(owner, _run_in_background, action)
    finalizer.atexit = False
    return finalizer


def _deadline_after(timeout: float | None) -> float:
    if timeout is None:
        return math.inf
    if math.isnan(timeout):
        raise ValueError("the timeout must be a number of seconds, not NaN")
    return time.monotonic() + timeout


def _seconds_until(deadline: float) -> float:
    # Python adds the current time to a timeout, which must not overflow.
    return min(max(0.0, deadline - time.monotonic()), threading.TIMEOUT_MAX / 2)


def _nanos_until(deadline: float) -> int:
    seconds = min(_seconds_until(deadline), _TIMEOUT_SECONDS_MAX)
    # Zero would select the agent's default.
    return max(1, int(seconds * 1e9))
