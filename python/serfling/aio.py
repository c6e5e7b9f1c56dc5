"""The client for asyncio. It has the methods of `serfling.Client` as coroutines, and returns asynchronous iterators.

    async with serfling.aio.Client() as client:
        async for event in await client.stream("user"):
            print(event.name, await client.members())

Each call runs the blocking client on a thread of its own, so that no call waits behind another while its timeout should be
running. A canceled call may still take effect.

Canceling a read loses nothing. An item leaves its source only in the step of the event loop that returns it: until then, a
request stays in the responder's queue, and any other item in a future that the next read picks up. An iterator belongs to
the event loop that has created it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import queue
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from concurrent import futures
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar

import serfling

from ._concurrency import (
    _deadline_after,
    _run_in_background,
    _seconds_until,
    _start_in_background,
)

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["Client", "MemberWatch", "Responder", "Stream"]

# A blocking read ends this often, so that its thread does not outlive a stream that the application has dropped.
_READ_SECONDS = 1.0

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Source = TypeVar("_Source", serfling.Stream, serfling.MemberWatch, serfling.Responder)


class _Wakeup:
    """Lets any thread wake the tasks that wait for it. A task must check its condition before each wait."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def notify(self, *_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, deadline: float) -> None:
        self._event.clear()
        # Before Python 3.12, `asyncio.wait_for` can swallow a cancellation.
        timer = self._loop.call_later(_seconds_until(deadline), self._event.set)
        try:
            await self._event.wait()
        finally:
            timer.cancel()


async def _result_of(call: futures.Future[_T]) -> _T:
    wakeup = _Wakeup()
    call.add_done_callback(wakeup.notify)
    while not call.done():
        await wakeup.wait(_deadline_after(None))
    return call.result()


async def _in_thread(action: Callable[[], _T]) -> _T:
    return await _result_of(_start_in_background(action))


async def _open(subscribe: Callable[[], _Source]) -> _Source:
    """If the task is canceled, closes the subscription, which would otherwise take requests that nobody reads."""
    call = _start_in_background(subscribe)

    def discard() -> None:
        if call.exception() is None:
            call.result().close()

    try:
        return await _result_of(call)
    except asyncio.CancelledError:
        _run_in_background(discard)
        raise


def _as_coroutine(
    method: Callable[Concatenate[serfling.Client, _P], _T],
) -> Callable[Concatenate[Client, _P], Coroutine[Any, Any, _T]]:
    @functools.wraps(method)
    async def call(self: Client, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        return await _in_thread(lambda: method(self._client, *arguments, **options))

    return call


class _Closing:
    def __init__(self, close: Callable[[], None]) -> None:
        self._close = close

    async def close(self) -> None:
        """Closes the object like its blocking counterpart. That completes even if the task is canceled."""
        await _in_thread(self._close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class _Reader(Generic[_T]):
    """An asynchronous iterator over a source that can be polled."""

    def __init__(self) -> None:
        self._wakeup = _Wakeup()

    async def next(self, timeout: float | None = None) -> _T | None:
        """Returns the next item, or None at the end. Neither a `serfling.Timeout` nor a cancellation loses an item."""
        deadline = _deadline_after(timeout)
        await asyncio.sleep(0)  # A backlog must not starve the other tasks.
        while True:
            with contextlib.suppress(queue.Empty):
                return self._poll()
            if time.monotonic() >= deadline:
                raise serfling.Timeout(f"nothing arrived within {timeout} s")
            await self._wakeup.wait(deadline)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _T:
        item = await self.next()
        if item is None:
            raise StopAsyncIteration
        return item

    def _poll(self) -> _T | None:
        """Takes an item without blocking. Otherwise raises `queue.Empty`, and notifies `_wakeup` when to poll again."""
        raise NotImplementedError


class _ThreadReader(_Reader[_T]):
    """Reads a blocking source. It never reads ahead, because asking a stream for an event saves the previous position."""

    def __init__(self, read_blocking: Callable[[], _T | None]) -> None:
        super().__init__()
        self._read_blocking = read_blocking
        self._read: futures.Future[_T | None] | None = None

    def _poll(self) -> _T | None:
        if self._read is not None and self._read.done():
            read = self._read
            self._read = None
            self._after_read()
            with contextlib.suppress(queue.Empty):
                return read.result()
        if self._read is None:
            self._read = _start_in_background(self._read_blocking)
            self._read.add_done_callback(self._wakeup.notify)
        raise queue.Empty

    def _after_read(self) -> None:
        """Runs while no thread uses the source."""


def _next_or_empty(read: Callable[[float], _T], seconds: float) -> _T:
    try:
        return read(seconds)
    except serfling.Timeout:
        raise queue.Empty from None


class Stream(_ThreadReader[serfling.Event], _Closing):
    """A `serfling.Stream` for `async for` and `async with`."""

    position: str
    """The position after the last event that was returned, for `Client.stream`."""

    def __init__(self, stream: serfling.Stream) -> None:
        _ThreadReader.__init__(self, lambda: _next_or_empty(stream.next, _READ_SECONDS))
        _Closing.__init__(self, stream.close)
        self._stream = stream
        self.position = stream.position

    def _after_read(self) -> None:
        self.position = self._stream.position


class MemberWatch(_ThreadReader[list[serfling.Member]], _Closing):
    """A `serfling.MemberWatch` for `async for` and `async with`."""

    def __init__(self, watch: serfling.MemberWatch) -> None:
        _ThreadReader.__init__(self, lambda: _next_or_empty(watch.next, _READ_SECONDS))
        _Closing.__init__(self, watch.close)


class Responder(_Reader[serfling.Request], _Closing):
    """A `serfling.Responder` for `async for` and `async with`. Answering a request needs no `await`."""

    def __init__(self, responder: serfling.Responder) -> None:
        _Reader.__init__(self)
        _Closing.__init__(self, responder.close)
        self._responder = responder
        responder._service.on_ready = self._wakeup.notify

    def stop(self) -> None:
        """Asks the agent for no more requests. The iteration ends after those that the responder holds."""
        self._responder.stop()

    def _poll(self) -> serfling.Request | None:
        return _next_or_empty(self._responder.next, 0)


class Client(_Closing):
    """A `serfling.Client` for asyncio, with the same arguments. Use it in an `async with` block."""

    def __init__(self, address: str | None = None, token: str | None = None, *, timeout: float = 10.0) -> None:
        self._client = serfling.Client(address, token, timeout=timeout)
        super().__init__(self._client.close)

    name = _as_coroutine(serfling.Client.name)
    members = _as_coroutine(serfling.Client.members)
    set_tag = _as_coroutine(serfling.Client.set_tag)
    remove_tag = _as_coroutine(serfling.Client.remove_tag)
    update_tags = _as_coroutine(serfling.Client.update_tags)
    broadcast = _as_coroutine(serfling.Client.broadcast)
    broadcast_many = _as_coroutine(serfling.Client.broadcast_many)
    request = _as_coroutine(serfling.Client.request)
    request_many = _as_coroutine(serfling.Client.request_many)
    call = _as_coroutine(serfling.Client.call)

    async def query(
        self,
        name: str,
        payload: bytes | str = b"",
        *,
        members: Iterable[str] | None = None,
        tags: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[tuple[str, bytes]]:
        """See `serfling.Client.query`."""
        responses = await _in_thread(lambda: self._client.query(name, payload, members=members, tags=tags, timeout=timeout))
        return _ThreadReader(lambda: next(responses, None))

    async def stream(
        self, filters: str = "*", *, after: str = "", position_file: str | os.PathLike[str] | None = None
    ) -> Stream:
        """See `serfling.Client.stream`."""
        return Stream(await _open(lambda: self._client.stream(filters, after=after, position_file=position_file)))

    async def watch_members(self) -> MemberWatch:
        """See `serfling.Client.watch_members`."""
        return MemberWatch(await _open(self._client.watch_members))

    async def serve(self, name: str, *, prefetch: int = 16, queries: bool = False) -> Responder:
        """See `serfling.Client.serve`."""
        return Responder(await _open(lambda: self._client.serve(name, prefetch=prefetch, queries=queries)))
