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

#: The functions that led to a call, outermost first: a fingerprint of each one's code, and the position in it.
Location = list[tuple[str, str]]
# The packages that call a job's code.
_CALLERS = ("django_belay.", "asyncio.", "asgiref.", "concurrent.", "threading")


def locate_call() -> Location:
    """Return where the job's code has called ``ctx.now()``."""
    location: Location = []
    for caller, line in islice(walk_stack(currentframe()), 2, None):
        if caller.f_globals.get("__name__", "").startswith(_CALLERS):
            break
        code = caller.f_code
        column = next(islice(code.co_positions(), caller.f_lasti // 2, None))[2]
        position = f"{line - code.co_firstlineno}:{column}"
        location.insert(0, (fingerprint([code.co_code, code.co_linetable]), position))
    return location


def now(attempt: Attempt, location: Location) -> datetime:
    """Return the time at which the job first made this call.

    A polling loop can end without replaying its calls. A later call must not get their times, so it passes over
    the records that another part of the same code made.
    """
    calls, steps = attempt.calls, attempt.steps
    with calls.durable(), attempt.run.engine():
        while True:
            name = NOW + calls.local_name(f"now-{find_frame(calls.frame).steps}")
            if (record := steps.find(name)) is None:
                value = {"time": iso(attempt.services.clock.now()), "location": location}
                record = steps.record_step(name, Header(parents=calls.frame.parents).wrap(value))
            if not _is_elsewhere((recorded := read_value(record))["location"], location):
                return datetime.fromisoformat(recorded["time"])


def _is_elsewhere(recorded: Location, location: Location) -> bool:
    for (old_code, old_position), (code, position) in zip(recorded, location, strict=False):
        if (old_code, old_position) != (code, position):
            return old_code == code  # Positions cannot be compared across a change to the function.
    return False
