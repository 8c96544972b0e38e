"""Keep runs in memory during short waits, and end each stay when its signal arrives or its slot is needed."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from time import monotonic

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.outcome import Awaiting
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import StorageError


@dataclass(eq=False)
class _Stay:
    """One wait in place. At the monotonic time ``until``, the run continues if ``is_due``, and parks otherwise."""

    run: Run
    signal: Awaiting | None
    until: float
    is_due: bool
    records: int
    result: Future[bool] = field(default_factory=Future)


class Stays:
    """The runs of a worker process that are waiting in place. Each keeps its lease and its slot.

    One storage call checks them all, as often as the claim loop would look for them if they were parked. A run
    stays only while another job could still start in its queue, so that no job waits for its slot.

    Attributes:
        has_room: Returns whether a queue has a free slot.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._stays: set[_Stay] = set()
        self._changed = threading.Event()
        self._backoff = ExponentialBackoff(services.options.busy_poll_s, services.options.idle_poll_s)
        self._is_paused = self._is_closed = False
        self.has_room: Callable[[str], bool] = lambda queue: False

    def add(
        self, run: Run, signal: Awaiting | None, limit_s: float, due_s: float | None, records: int
    ) -> Future[bool]:
        """Implement ``services.Stay``."""
        is_due = due_s is not None and due_s <= limit_s
        stay = _Stay(
            run, signal, monotonic() + min(limit_s, inf if due_s is None else due_s), is_due, records
        )
        self._stays.add(stay)
        stay.result.add_done_callback(lambda _: self._stays.discard(stay))
        # Check after adding the stay, so that a concurrent claim or shutdown finds it.
        if (signal or is_due) and self._may_continue(run) and self.has_room(run.job.queue):
            self.poke()  # The signal may have arrived since the run looked for it.
        else:
            _end([stay], False)
        return stay.result

    def poke(self) -> None:
        """Check the stays now, because a signal has been sent."""
        if self._stays:
            self._changed.set()

    def give_way(self) -> None:
        """If the queue of a waiting run is full, park the one with the shortest history."""
        if blocking := [stay for stay in list(self._stays) if not self.has_room(stay.run.job.queue)]:
            _end([min(blocking, key=lambda stay: stay.records)], False)

    def set_paused(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        self.poke()

    def close(self) -> None:
        """Park all runs, now and at their next wait."""
        self._is_closed = True
        _end(list(self._stays), False)
        self._changed.set()

    def run_once(self) -> None:
        """Wait until a check is due, and end the stays that are over."""
        delays = [stay.until - monotonic() for stay in list(self._stays)]
        if self._changed.wait(min(self._backoff.next_s(), *delays) if delays else None):
            self._changed.clear()
            self._backoff.reset()
        stays = list(self._stays)
        try:
            with suppress(StorageError):  # The runs park, and their acks are retried.
                stays = self._check(stays) if stays else []
        finally:
            _end(stays, False)

    def _check(self, stays: list[_Stay]) -> list[_Stay]:
        """Continue the runs whose wait may have ended, and return those that must park."""
        now, leaving = monotonic(), []
        statuses, signalled = self._services.storage.check_waits(
            {stay.run.job.id: stay.signal for stay in stays}
        )
        for stay in stays:
            run, status = stay.run, statuses.get(stay.run.job.id)
            is_held = status is not None and status.is_held_by(run.lease) and not status.cancel_requested
            if not (is_held and self._may_continue(run)):
                leaving.append(stay)
            elif run.job.id in signalled or (stay.is_due and stay.until <= now):
                _end([stay], True)
            elif stay.until <= now:
                leaving.append(stay)
        return leaving

    def _may_continue(self, run: Run) -> bool:
        """Return whether a run may continue without a claim, which is where pauses and shared limits apply."""
        queues, queue = self._services.queues.state, run.job.queue
        is_served = queue in queues.served and queue not in queues.paused
        is_stopped = self._is_paused or self._is_closed or run.is_interrupted
        return is_served and not (is_stopped or queues.served[queue].limits.is_limited)


def _end(stays: Iterable[_Stay], may_continue: bool) -> None:
    for stay in stays:
        with suppress(InvalidStateError):  # It has already ended.
            stay.result.set_result(may_continue)
