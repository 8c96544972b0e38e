"""The log section of the job detail page."""

from typing import Any

from django_belay import conf
from django_belay._api.timezones import to_project_time
from django_belay.admin.payload import sanitize
from django_belay.explanation.job_log import group_lines, list_notes
from django_belay.records.job_log import LogLine, Tail

_TONES = {"WARNING": "wait", "ERROR": "bad", "CRITICAL": "bad"}


def build_log(job: Any) -> dict[str, Any]:
    """Return the context of ``job_log.html`` for a job that was loaded with its payloads."""
    tail = Tail.decode(job.log, conf.get().encryption_keys)
    return {
        "groups": [(sanitize(heading), list(map(_build_row, lines))) for heading, lines in group_lines(tail)],
        "notes": list_notes(tail, job.input, has_started=job.started_at is not None),
    }


def _build_row(line: LogLine) -> dict[str, Any]:
    message = line.message
    return {
        "at": to_project_time(line.at),
        "level": sanitize(message.level),
        "tone": _TONES.get(message.level, "still"),
        "logger": sanitize(message.logger),
        "text": sanitize(message.text),
    }
