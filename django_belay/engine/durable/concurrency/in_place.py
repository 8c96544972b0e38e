"""Decide whether a run may wait in place, which saves replaying its history after a short wait."""

import asyncio
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from time import monotonic

from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.suspension import Wait, get_deadline, merge_signals
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.records.deadlines import is_overdue

#: Only the replays of at least this many records lead to a suggestion.
MANY_RECORDS = 100


class InPlace:
    """The waits of a run that keeps its slot."""

    def __init__(self, run: Run, services: Services, calls: Calls) -> None:
        self._run, self._services, self._calls = run, services, calls

    def wait(self, waits: Sequence[Wait[object]]) -> bool:
        """Block until one of the waits may have ended. Return false if the job must park instead."""
        seconds = self._get_time_limit(waits)
        if not seconds:
            return False
        with self._add(waits, seconds) as result:
            return result.result()

    async def wait_async(self, waits: Sequence[Wait[object]], changed: asyncio.Event) -> bool:
        """Like ``wait()``, but also return true as soon as ``changed`` is set."""
        seconds = self._get_time_limit(waits)
        if not seconds:
            return False
        with self._add(waits, seconds) as result:
            asyncio.wrap_future(result).add_done_callback(lambda _: changed.set())
            await changed.wait()
            return not result.done() or result.result()

    def _get_time_limit(self, waits: Sequence[Wait[object]]) -> float:
        """Return the seconds for which the run may wait in place now, or 0 if it must park."""
        run, services = self._run, self._services
        if services.in_place_waits is None:
            return 0
        option_s, replayed = run.definition.options.wait_in_place, self._calls.history.loaded
        if option_s is None:
            if replayed >= MANY_RECORDS and not self._must_park(waits):
                services.in_place_waits.count_replay(run, replayed)
            return 0
        limit_s = option_s - min(wait.in_place_s for wait in waits)
        return 0 if limit_s <= 0 or self._must_park(waits) else limit_s

    def _must_park(self, waits: Sequence[Wait[object]]) -> bool:
        run, calls = self._run, self._calls
        return bool(
            run.job.attempt >= run.job.max_attempts  # A crash would fail the job, but not if it is parked.
            or is_overdue(run.job.meta, self._services.clock.now())  # Its last run must end.
            or any(wait.must_park for wait in waits)
            or any(resource.is_in_transaction() for resource in list(run.resources.values()))
            or run.steps_with_timeout.intersection(list(run.running_steps))
            or calls.cleanup.is_requested
            or calls.steps.earlier_calls.find_unreached()  # Parking reports that the run has left its history.
            or (calls.effects and calls.effects.is_unsettled)
        )

    @contextmanager
    def _add(self, waits: Sequence[Wait[object]], seconds: float) -> Iterator[Future[bool]]:
        run, services, started = self._run, self._services, monotonic()
        assert services.in_place_waits is not None
        deadline = get_deadline(waits)
        due_s = None if deadline is None else (deadline - services.clock.now()).total_seconds()
        result = services.in_place_waits.add(
            run, merge_signals(waits), seconds, due_s, len(self._calls.history.steps)
        )
        try:
            with run.timeout_paused():
                yield result
        finally:
            result.cancel()
            waited_s = monotonic() - started
            run.in_place_s += waited_s
            for one in waits:
                one.in_place_s += waited_s
            run.restart_timeout()
