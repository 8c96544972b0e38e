"""Decide whether a run may wait in place, which saves replaying a long history after a short wait.

A run parks as usual if a new run would read its data from a database again. The total time is limited by its
history, so that code outside steps always runs again eventually, whatever else it reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from time import monotonic
from typing import TYPE_CHECKING

from django_belay.engine.durable.calls.frames import current_frame
from django_belay.engine.durable.waits.base import Wait, get_deadline, merge_signals
from django_belay.engine.run import Run
from django_belay.engine.telemetry import call_hook

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

#: A run that replayed fewer records than this parks at once.
MIN_RECORDS = 10
#: The total time for which a run may wait in place, per record that it replayed.
TOTAL_S_PER_RECORD = 0.05

_is_ignored: ContextVar[bool] = ContextVar("belay_is_ignored", default=False)


def note_query(run: Run) -> None:
    """Note that the job has used a database. Until the step finishes, a new run would repeat the query."""
    if not _is_ignored.get():
        frame = current_frame.get()
        run.parks_until.add(frame.parents[-1] if frame and frame.parents else "")


@contextmanager
def ignore_queries() -> Iterator[None]:
    """Ignore the queries of an enqueue, signal or message, which a later run does not repeat."""
    token = _is_ignored.set(True)
    try:
        yield
    finally:
        _is_ignored.reset(token)


def wait(attempt: Attempt, waits: Sequence[Wait[object]]) -> bool:
    """Block until one of the waits may have ended. Return false if the job must park instead."""
    if not (seconds := _get_time_limit(attempt, waits)):
        return False
    if attempt.run.resources:
        call_hook(attempt.services.hooks.after_job)  # Release the connections, as parking would.
    with _add(attempt, waits, seconds) as result:
        return result.result()


async def wait_async(attempt: Attempt, waits: Sequence[Wait[object]], changed: asyncio.Event) -> bool:
    """Like ``wait()``, but also return true as soon as ``changed`` is set."""
    if not (seconds := _get_time_limit(attempt, waits)):
        return False
    if attempt.run.resources:
        release = attempt.services.hooks.after_job
        await attempt.coordinator.call(lambda: call_hook(release), in_job_thread=True)
    with _add(attempt, waits, seconds) as result:
        asyncio.wrap_future(result).add_done_callback(lambda _: changed.set())
        await changed.wait()
        return not result.done() or result.result()


def _get_time_limit(attempt: Attempt, waits: Sequence[Wait[object]]) -> float:
    """Return the seconds for which the run may wait in place now, or 0 if it must park."""
    run, calls, services = attempt.run, attempt.calls, attempt.services
    history = calls.history
    if services.in_place_waits is None or history.loaded < MIN_RECORDS:
        return 0
    run.parks_until -= {step for step in list(run.parks_until) if step in history.steps}
    must_park = (
        run.parks_until
        or run.job.attempt >= run.job.max_attempts  # A crash would fail the job, but not if it is parked.
        or any(wait.must_park for wait in waits)
        or calls.cleanup.is_requested
        or history.find_unreached()  # Parking reports that the run has left its history.
        or (calls.effects and calls.effects.is_unsettled)
    )
    wait_s = services.options.wait_in_place_s - min(wait.in_place_s for wait in waits)
    total_s = history.loaded * TOTAL_S_PER_RECORD - run.in_place_s
    return 0 if must_park else max(min(wait_s, total_s), 0)


@contextmanager
def _add(attempt: Attempt, waits: Sequence[Wait[object]], seconds: float) -> Iterator[Future[bool]]:
    run, services, started = attempt.run, attempt.services, monotonic()
    assert services.in_place_waits is not None
    deadline = get_deadline(waits)
    due_s = None if deadline is None else (deadline - services.clock.now()).total_seconds()
    result = services.in_place_waits.add(
        run, merge_signals(waits), seconds, due_s, attempt.calls.history.loaded
    )
    try:
        with run.timeout_paused():
            yield result
    finally:
        result.cancel()
        run.in_place_s += (waited_s := monotonic() - started)
        for one in waits:
            one.in_place_s += waited_s
        run.restart_timeout()
