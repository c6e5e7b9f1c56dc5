"""Deadlines on the monotonic clock, a queue, background threads, and the reset of inherited state after a fork."""

from __future__ import annotations

import contextlib
import math
import os
import queue
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, Generic, Protocol, TypeVar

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


class _Queue(Generic[_Item]):
    """An unbounded queue whose `put` takes no lock, so that a signal handler may call it.

    `queue.SimpleQueue` allows that too, but before Python 3.13, its `get` can outlast the timeout forever.
    """

    def __init__(self) -> None:
        self._items: deque[_Item] = deque()
        # A locked lock for each thread that waits. Each item releases one.
        self._waiters: deque[threading.Lock] = deque()

    def qsize(self) -> int:
        return len(self._items)

    def put(self, item: _Item) -> None:
        self._items.append(item)
        try:
            waiter = self._waiters.popleft()
        except IndexError:
            return
        waiter.release()

    def get_before(self, deadline: float) -> _Item:
        """Takes the next item. Raises `queue.Empty` at the deadline."""
        while True:
            try:
                return self._items.popleft()
            except IndexError:
                seconds = _seconds_until(deadline)
            if seconds == 0:
                raise queue.Empty
            # If a signal arrives just before a wait, Python runs its handler only afterward. So each wait is short.
            self._wait_for_item(min(seconds, 1.0))

    def _wait_for_item(self, seconds: float) -> None:
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        is_woken = False
        try:
            # An item may have arrived before this thread was listed.
            is_woken = not self._items and waiter.acquire(timeout=seconds)
        finally:
            if not is_woken:
                with contextlib.suppress(ValueError):
                    self._waiters.remove(waiter)


def _run_in_background(action: Callable[[], None]) -> None:
    """For signal handlers and finalizers, which may have interrupted a thread that holds a lock."""
    threading.Thread(target=action, daemon=True).start()


def _start_in_background(action: Callable[[], _Item]) -> futures.Future[_Item]:
    """Unlike an executor, this never queues the action behind others, and does not delay the interpreter's exit."""
    outcome: futures.Future[_Item] = futures.Future()
    _run_in_background(lambda: _complete(outcome, action))
    return outcome


def _complete(outcome: futures.Future[_Item], action: Callable[[], _Item]) -> None:
    try:
        outcome.set_result(action())
    except BaseException as error:
        outcome.set_exception(error)


class _Worker:
    """Runs actions in order on one thread. Unlike an executor, it still accepts them after the main thread has ended."""

    def __init__(self) -> None:
        # None ends the thread.
        self._jobs: queue.SimpleQueue[tuple[futures.Future[None], Callable[[], None]] | None] | None = None

    def start(self, action: Callable[[], None]) -> futures.Future[None]:
        if self._jobs is None:
            jobs: queue.SimpleQueue[Any] = queue.SimpleQueue()

            def run() -> None:
                while job := jobs.get():
                    _complete(*job)

            _run_in_background(run)
            self._jobs = jobs
        outcome: futures.Future[None] = futures.Future()
        self._jobs.put((outcome, action))
        return outcome

    def stop(self) -> None:
        """Ends the thread after the actions that it has. A later action starts another."""
        jobs = self._jobs
        self._jobs = None
        if jobs is not None:
            jobs.put(None)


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
