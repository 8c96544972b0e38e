"""How the continuations of a scheduled job keep its ``cron_name`` and ``cron_slot``.

The two columns are unique together (§8.5), so only the first link has them. Later links have the values in ``meta``.
"""

from dataclasses import replace
from datetime import datetime

from django_belay.contract.job import JSON, Job
from django_belay.records.reserved import FIRST_KEY, ORIGIN_KEY, SCHEDULE_KEY


def describe_schedule(job: Job) -> dict[str, JSON]:
    """Return the ``meta`` that passes the columns of a job's row on to its continuation."""
    if job.cron_name is None:
        return {}
    return {SCHEDULE_KEY: {"name": job.cron_name, "slot": job.cron_slot and job.cron_slot.isoformat()}}


def inherits_schedule(job: Job) -> bool:
    """Return whether a job continues a scheduled one, or is a fork of such a continuation.

    Earlier releases also copy the key to an ``on_failure`` job, which is neither.
    """
    meta = job.meta
    return isinstance(meta, dict) and SCHEDULE_KEY in meta and (FIRST_KEY in meta or ORIGIN_KEY in meta)


def with_schedule(job: Job) -> Job:
    """Return the row of a job that ``inherits_schedule()``, with the columns of its first link."""
    match job.meta[SCHEDULE_KEY]:
        case {"name": str(name), "slot": str() | None as slot}:
            return replace(job, cron_name=name, cron_slot=datetime.fromisoformat(slot) if slot else None)
    return job
