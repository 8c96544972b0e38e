"""Record the current time, for ``ctx.now()``."""

from __future__ import annotations

from datetime import datetime
from functools import cache
from inspect import currentframe
from itertools import islice
from traceback import walk_stack

from django_belay._compat.call_sites import Caller, CallSite, list_call_sites
from django_belay.contract.job import JSON
from django_belay.contract.outcome import iso
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.concurrency.tasks import find_frame
from django_belay.engine.legacy import recorded_time as legacy
from django_belay.engine.telemetry import worker_log
from django_belay.records.reserved import NOW
from django_belay.records.step_history import Header, read_value

#: The version of the rule that identifies a call. The records of version 1 do not state it.
_VERSION = 2
# The packages that call a job's code.
_CALLERS = ("django_belay.", "asyncio.", "asgiref.", "concurrent.", "threading")


def locate_call() -> list[Caller]:
    """Return the frames of the job's code that have led to ``ctx.now()``, outermost first."""
    stack: list[Caller] = []
    for frame, line in islice(walk_stack(currentframe()), 2, None):
        if frame.f_globals.get("__name__", "").startswith(_CALLERS):
            break
        stack.insert(0, Caller(frame.f_code, frame.f_lasti, line))
    return stack


def now(attempt: Attempt, stack: list[Caller]) -> datetime:
    """Return the time at which the job first made this call.

    A polling loop can end without replaying its calls. A later call must not get their times, so it passes over
    the records that other calls made.
    """
    calls, steps, sites = attempt.calls, attempt.steps, list_call_sites(stack)
    with calls.durable(), attempt.run.engine():
        while True:
            name = NOW + calls.local_name(f"now-{find_frame(calls.frame).steps}")
            record = steps.find(name)
            if record is None:
                value = {"time": iso(attempt.services.clock.now()), **_identify(sites)}
                record = steps.record_step(name, Header(parents=calls.frame.parents).wrap(value))
            recorded = read_value(record)
            if recorded.get("v") == _VERSION:
                is_elsewhere = _is_elsewhere(recorded, sites)
            else:
                is_elsewhere = legacy.is_elsewhere(recorded, stack)
            if is_elsewhere is None:
                _warn_of_changed_calls(attempt.job.kind)
            if not is_elsewhere:
                return datetime.fromisoformat(recorded["time"])


def _identify(sites: list[CallSite]) -> dict[str, JSON]:
    """Describe a call. ``[["poll()", 1, 1], ["ctx.now()", 2, 3]]`` is the second of three in the only ``poll()``."""
    return {
        "v": _VERSION,
        "calls": [_identify_site(site) for site in sites],
        **legacy.REQUIRED_FIELDS,
    }


def _identify_site(site: CallSite) -> JSON:
    return [site.name, site.number, site.totals[site.name]] if site.name else ["", 0, 0]


def _is_elsewhere(recorded: JSON, sites: list[CallSite]) -> bool | None:
    """Return whether another call made a record, or ``None`` if the function's calls have changed."""
    for (name, number, total), site in zip(recorded["calls"], sites, strict=False):
        if not (name and site.name):
            return False
        if site.totals.get(name) != total:
            return None
        if (name, number) != (site.name, site.number):
            return True
    return False


@cache
def _warn_of_changed_calls(kind: str) -> None:
    worker_log.warning(
        "The code of %r has changed since one of its jobs started, so its times from ctx.now() are matched "
        "in order. A call after a polling loop can get a time from inside that loop.",
        kind,
    )
