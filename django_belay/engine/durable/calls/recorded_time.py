"""Record the current time, for ``ctx.now()``."""

from __future__ import annotations

from datetime import datetime
from inspect import currentframe
from itertools import islice
from traceback import walk_stack

from django_belay.contract.outcome import iso
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.concurrency.tasks import find_frame
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.records.reserved import NOW
from django_belay.records.step_history import Header, read_value


def locate_call() -> tuple[str, int]:
    """Return a fingerprint of the function that has called ``ctx.now()``, and the call's line within it."""
    caller, line = next(islice(walk_stack(currentframe()), 2, None))
    code = caller.f_code
    return fingerprint([code.co_code, code.co_linetable]), line - code.co_firstlineno


def now(attempt: Attempt, location: tuple[str, int]) -> datetime:
    """Return the time at which the job first made this call.

    A polling loop can end without replaying its calls. A later call must not get their times, so it passes over
    the records that another line of the same code made.
    """
    calls, steps = attempt.calls, attempt.steps
    code, line = location
    with calls.durable(), attempt.run.engine():
        while True:
            name = NOW + calls.local_name(f"now-{find_frame(calls.frame).steps}")
            if (record := steps.find(name)) is None:
                value = {"time": iso(attempt.services.clock.now()), "code": code, "line": line}
                record = steps.record_step(name, Header(parents=calls.frame.parents).wrap(value))
            recorded = read_value(record)
            if recorded["code"] != code or recorded["line"] == line:
                return datetime.fromisoformat(recorded["time"])
