"""Record the current time, for ``ctx.now()``."""

from datetime import datetime
from inspect import currentframe
from itertools import islice
from traceback import walk_stack

from django_belay._compat.call_sites import CallSite, FrameSnapshot, Origin, list_call_sites
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import iso
from django_belay.engine.durable.calls import legacy
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.records.reserved import NOW
from django_belay.records.step_history import Header, read_value

#: The version of the rule that identifies a call. The records of version 1 do not state it.
_VERSION = 2
# The packages that call a job's code.
_CALLERS = ("django_belay.", "asyncio.", "asgiref.", "concurrent.", "threading")
_warned_kinds: set[str] = set()


def locate_call() -> list[FrameSnapshot]:
    """Return the frames of the job's code that have led to ``ctx.now()``, outermost first."""
    stack: list[FrameSnapshot] = []
    for frame, line in islice(walk_stack(currentframe()), 2, None):
        if frame.f_globals.get("__name__", "").startswith(_CALLERS):
            break
        stack.insert(0, FrameSnapshot(frame.f_code, frame.f_lasti, line))
    return stack


def now(job_run: DurableRun, stack: list[FrameSnapshot]) -> datetime:
    """Return the time at which the job first made this call.

    A polling loop can end without replaying its calls. A later call must not get their times, so it passes over
    the records that other calls made.
    """
    calls, steps, sites = job_run.calls, job_run.steps, list_call_sites(stack)
    with calls.durable(), job_run.run.engine():
        while True:
            name = NOW + calls.numbering.local_name(f"now-{find_sequence(calls.sequence).steps}")
            record = steps.find(name)
            if record is None:
                for path, old in legacy.iter_task_records(calls, NOW, "now-0#1"):
                    if read_value(old).get("calls") == _identify(sites)["calls"]:
                        legacy.report_missing_task(calls, path)
                value = {"time": iso(job_run.services.clock.now()), **_identify(sites)}
                record = steps.record_step(name, Header(parents=calls.sequence.parents).wrap(value))
            recorded = read_value(record)
            if recorded.get("v") == _VERSION:
                origin = _find_origin(recorded, sites)
            else:
                origin = legacy.find_origin(recorded, stack)
            if origin == "unknown":
                _warn_of_unknown_origin(job_run.job)
            if origin != "another call":
                return datetime.fromisoformat(recorded["time"])


def _identify(sites: list[CallSite]) -> dict[str, JSON]:
    """Describe a call. ``[["poll()", 1, 1], ["ctx.now()", 2, 3]]`` is the second of three in the only ``poll()``."""
    return {
        "v": _VERSION,
        "calls": [[site.name, site.number, site.totals.get(site.name, 0)] for site in sites],
    }


def _find_origin(recorded: JSON, sites: list[CallSite]) -> Origin:
    """Return which call made a record. That is unknown if a function's calls have changed."""
    for (name, number, total), site in zip(recorded["calls"], sites, strict=False):
        if site.totals.get(name, 0) != total:
            return "unknown"
        if (name, number) != (site.name, site.number):
            return "another call"
    return "this call"


def _warn_of_unknown_origin(job: Job) -> None:
    if job.kind in _warned_kinds:
        return
    _warned_kinds.add(job.kind)
    worker_log.warning(
        "Job %s (%s) can't tell which call of ctx.now() recorded a time, usually because its code or the version "
        "of Python has changed. If it has a polling loop, a later call may return a time from inside that loop.",
        job.id,
        job.kind,
        extra=job_log_fields(job),
    )
