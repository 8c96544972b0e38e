"""Wake callers that are waiting for a job to finish, using one listening connection per process.

The waiting threads take turns reading the connection on behalf of all waiters. A background thread reads
for async waiters. The connection opens with the first long wait and closes with the last. Notifications
only shorten the delay between polls, so losing one is harmless (§9).
"""

import asyncio
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Self

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay.contract.notification import Ended
from django_belay.db import storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.storage import base

#: How long a waiter stays registered for notifications. It renews the registration halfway through.
REGISTRATION_TTL_S = 60.0
#: How often the background thread checks whether any async waiters remain.
READ_TIMEOUT_S = 5.0


class _BaseResultWaiter:
    """A caller that is waiting for a job. After ``after_s`` seconds, notifications can end a sleep early."""

    #: Set, from any thread, when the job may have finished.
    wakeup: threading.Event | _LoopFlag

    def __init__(self, job_id: int, *, after_s: float) -> None:
        self.job_id = job_id
        self._listen_at = time.monotonic() + after_s
        self._register_at: float | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._register_at is not None:
            _shared_listener.leave(self)

    @releasing_connections()
    def _register(self) -> None:
        now = conf.clock().now()
        until = now + timedelta(seconds=REGISTRATION_TTL_S)
        storage_for_client().storage.register_waiter(self.job_id, until=until, now=now)
        self._register_at = time.monotonic() + REGISTRATION_TTL_S / 2


class ResultWaiter(_BaseResultWaiter):
    """Sleeps between polls of a job."""

    def __init__(self, job_id: int, *, after_s: float) -> None:
        super().__init__(job_id, after_s=after_s)
        self.wakeup: threading.Event = threading.Event()

    def wait(self, timeout_s: float) -> None:
        """Sleep until the next poll, for at most ``timeout_s`` seconds."""
        now = time.monotonic()
        if self._register_at is None and now >= self._listen_at and _may_register():
            _shared_listener.join(self)
            self._register_at = now
        if self._register_at is None:
            time.sleep(timeout_s)
        elif now >= self._register_at:
            # Return without sleeping, because the job may have finished before the registration.
            self._register()
        else:
            _shared_listener.wait(self, timeout_s)
            self.wakeup.clear()


class AsyncResultWaiter(_BaseResultWaiter):
    """Async variant of ``ResultWaiter``. It does not occupy a thread while sleeping."""

    def __init__(self, job_id: int, *, after_s: float) -> None:
        super().__init__(job_id, after_s=after_s)
        self.wakeup: _LoopFlag = _LoopFlag()

    async def wait(self, timeout_s: float) -> None:
        """Sleep until the next poll, for at most ``timeout_s`` seconds."""
        now = time.monotonic()
        if self._register_at is None and now >= self._listen_at and await sync_to_async(_may_register)():
            _shared_listener.join(self)
            self._register_at = now
        if self._register_at is not None and now >= self._register_at:
            # Return without sleeping, because the job may have finished before the registration.
            await sync_to_async(self._register)()
            return
        await self.wakeup.wait(timeout_s)


class _LoopFlag:
    """An asyncio event that can be set from any thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._event = asyncio.Event()

    def set(self) -> None:
        with suppress(RuntimeError):  # The loop is closed, so the waiter is gone.
            self._loop.call_soon_threadsafe(self._event.set)

    async def wait(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._event.wait(), timeout_s)
        self._event.clear()


@releasing_connections()
def _may_register() -> bool:
    """Return whether notifications are enabled and no open transaction would hide a registration."""
    client = storage_for_client()
    return client.storage.capabilities.notifications and not client.session.is_joined()


class _SharedListener:
    """The notification listener that all waiters in a process share."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # Guards _waiters, _listener and _background.
        self._waiters: list[_BaseResultWaiter] = []
        self._listener: base.Listener | None = None
        #: The waiter of the thread that reads notifications for as long as there are async waiters.
        self._background: ResultWaiter | None = None
        self._reading = threading.Lock()

    def join(self, waiter: _BaseResultWaiter) -> None:
        with self._lock:
            if self._listener is None:
                self._listener = storage_for_client().storage.listener()
            self._waiters.append(waiter)
            if isinstance(waiter, AsyncResultWaiter) and self._background is None:
                self._background = ResultWaiter(0, after_s=0.0)
                self._waiters.append(self._background)
                threading.Thread(
                    target=self._read_in_background, args=(self._background,), name="belay-hints", daemon=True
                ).start()

    def leave(self, waiter: _BaseResultWaiter) -> None:
        with self._lock:
            self._waiters.remove(waiter)
            if self._background and not any(isinstance(other, AsyncResultWaiter) for other in self._waiters):
                background, self._background = self._background, None
                background.wakeup.set()
            is_last = not self._waiters
            listener = self._listener
            if is_last:
                self._listener = None
        if not is_last:
            self._hand_over(waiter)  # The departing waiter may have been chosen as the next reader.
        elif listener is not None:
            self._close(listener)

    def _close(self, listener: base.Listener) -> None:
        listener.close()
        with self._reading:
            listener.wait(0.0)  # The connection is only closed by the next read.

    def wait(self, waiter: ResultWaiter, timeout_s: float) -> None:
        """Block until the waiter is woken, the listener connects, or the timeout expires."""
        if not self._reading.acquire(blocking=False):
            waiter.wakeup.wait(timeout_s)
            return
        try:
            self._read(waiter, time.monotonic() + timeout_s)
        finally:
            self._reading.release()
            self._hand_over(waiter)

    def _read_in_background(self, waiter: ResultWaiter) -> None:
        try:
            while self._background is waiter:
                self.wait(waiter, READ_TIMEOUT_S)
                waiter.wakeup.clear()
        finally:
            self.leave(waiter)

    def _read(self, waiter: ResultWaiter, until: float) -> None:
        while not waiter.wakeup.is_set() and (remaining := until - time.monotonic()) > 0:
            listener = self._listener
            if listener is None:  # No notifications are available, as when the journal has no owner.
                waiter.wakeup.wait(remaining)
                return
            notifications = listener.wait(remaining)
            if notifications is None:
                return  # The listener has just connected and may have missed notifications.
            self._wake({event.job_id for event in notifications if isinstance(event, Ended)})

    def _wake(self, finished_ids: set[int]) -> None:
        with self._lock:
            for waiter in self._waiters:
                if waiter.job_id in finished_ids:
                    waiter.wakeup.set()

    def _hand_over(self, reader: _BaseResultWaiter) -> None:
        """Wake another waiting thread to take over reading, since the current reader may not return."""
        with self._lock:
            others = (waiter for waiter in self._waiters if waiter is not reader)
            successor = next((waiter for waiter in others if isinstance(waiter, ResultWaiter)), None)
        if successor is not None:
            successor.wakeup.set()


_shared_listener = _SharedListener()
