"""Notifications within the journal owner that a queue has due jobs or that a job has finished (§9)."""

import threading
from collections.abc import Callable, Iterable

from django_belay.contract.notification import Ended, Notification, Poke

Subscriber = Callable[[list[Notification]], None]


class Notifier:
    """Delivers notifications to subscribers in this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._subscribers: list[Subscriber] = []
        self._waiters: dict[int, int] = {}

    def subscribe(self, subscriber: Subscriber) -> Callable[[], None]:
        """Register a callback, which must not block, and return a function that unregisters it."""
        with self._lock:
            self._subscribers.append(subscriber)

        def unsubscribe() -> None:
            with self._lock:
                self._subscribers = [other for other in self._subscribers if other is not subscriber]

        return unsubscribe

    def register_waiter(self, job_id: int, *, until_ms: int, now_ms: int) -> None:
        """Request a notification when a job finishes. Expired requests are discarded periodically."""
        with self._lock:
            self._waiters[job_id] = max(until_ms, self._waiters.get(job_id, until_ms))
            if len(self._waiters) % 1_000 == 0:
                self._waiters = {key: until for key, until in self._waiters.items() if until >= now_ms}

    def publish(self, *, queues: Iterable[str], finished: Iterable[int]) -> None:
        """Notify subscribers of queues with due jobs, and of finished jobs that have a registered waiter."""
        with self._lock:
            notifications: list[Notification] = [Poke(queue) for queue in sorted(queues)]
            notifications += [
                Ended(job_id) for job_id in finished if self._waiters.pop(job_id, None) is not None
            ]
            subscribers = self._subscribers
        if notifications:
            for subscriber in subscribers:
                subscriber(notifications)


class LocalListener:
    """A :class:`~django_belay.storage.base.Listener` in the owner's own process."""

    def __init__(self, notifier: Notifier) -> None:
        self._condition = threading.Condition()
        self._notifications: dict[Notification, None] = {}
        self._is_new = True
        self._is_closed = False
        self._unsubscribe = notifier.subscribe(self._receive)

    def wait(self, timeout_s: float) -> list[Notification] | None:
        """Return the notifications received within ``timeout_s``.

        The first call returns ``None``, to indicate that earlier notifications may have been missed.
        """
        with self._condition:
            if self._is_new:
                self._is_new = False
                return None
            self._condition.wait_for(lambda: self._notifications or self._is_closed, timeout_s)
            notifications = list(self._notifications)
            self._notifications.clear()
            return notifications

    def close(self) -> None:
        """Stop listening and wake any thread that is blocked in ``wait()``."""
        self._unsubscribe()
        with self._condition:
            self._is_closed = True
            self._condition.notify_all()

    def _receive(self, notifications: list[Notification]) -> None:
        with self._condition:
            self._notifications.update(dict.fromkeys(notifications))
            self._condition.notify_all()
