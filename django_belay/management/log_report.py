"""A job's log in the output of ``belay_jobs show``."""

from collections.abc import Iterator
from datetime import UTC
from typing import Any

from django_belay import conf
from django_belay.contract.job import Job
from django_belay.db import storage_for_client
from django_belay.explanation.job_log import group_lines, list_notes
from django_belay.records.job_log import Tail


def format_log(job: Job) -> Iterator[str]:
    """Yield unescaped lines. Further lines of a message are indented, so that they cannot pass for another."""
    tail = _read(job)
    yield from list_notes(tail, job.input, has_started=job.started_at is not None)
    for heading, lines in group_lines(tail):
        yield f"{heading}:"
        for at, _attempt, message in lines:
            first, *rest = message.text.split("\n")
            yield f"  {at.astimezone(UTC):%Y-%m-%dT%H:%M:%S}Z {message.level} {message.logger}: {first}"
            yield from (f"    {text}" for text in rest)


def log_as_json(job: Job) -> dict[str, Any]:
    """Return the ``log`` key of the JSON output, if the job has a log."""
    tail = _read(job)
    lines = [{"at": line.at, "attempt": line.attempt, **line.message._asdict()} for line in tail.lines]
    return {"log": {"lines": lines, "is_truncated": tail.is_truncated}} if lines else {}


def _read(job: Job) -> Tail:
    [payload] = storage_for_client().storage.get_logs([job.id])
    return Tail.decode(payload, conf.get().encryption_keys)
