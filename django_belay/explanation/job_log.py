"""A job's log, as the admin and ``belay_jobs show`` present it."""

from collections.abc import Iterator
from itertools import groupby

from django.utils.translation import gettext as _

from django_belay import conf
from django_belay.contract.job import JSON
from django_belay.records.erasure import ERASED
from django_belay.records.job_log import LogLine, Tail


def group_lines(tail: Tail) -> Iterator[tuple[str, list[LogLine]]]:
    """Yield the consecutive lines of each attempt and step, with an unescaped heading."""
    for (attempt, step), lines in groupby(tail.lines, key=lambda line: (line.attempt, line.message.step)):
        heading = _("Attempt %(attempt)s, step %(step)s") if step else _("Attempt %(attempt)s")
        yield heading % {"attempt": attempt, "step": step}, list(lines)


def list_notes(tail: Tail, input: JSON, *, has_started: bool) -> list[str]:
    """Return the reasons why messages may be missing from the log of a job with this input."""
    if not tail.lines and not (conf.get().job_logs and has_started and input != ERASED):
        return []
    if tail.lacks_key:
        return [_("The log is encrypted with a key that is not available.")]
    notes = []
    if not tail.lines:
        notes.append(_("No messages."))
    if tail.is_truncated:
        notes.append(_("Earlier messages were dropped."))
    if not any(line.message.level in ("INFO", "DEBUG") for line in tail.lines):
        notes.append(_("To see info() messages, set their logger’s level to INFO in LOGGING."))
    return notes
