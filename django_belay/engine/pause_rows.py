"""The stored rows that only pause or resume a schedule of the settings."""

from __future__ import annotations

from django_belay.storage.base import CronRow

#: The key in ``opts["meta"]`` that marks a row which only pauses or resumes a schedule of the settings.
PAUSE_KEY = "pauses_hosted_schedule"


def is_pause_row(row: CronRow) -> bool:
    """Return whether a stored row only sets whether the settings' schedule of that name is paused."""
    meta = row.opts.get("meta") if isinstance(row.opts, dict) else None
    return isinstance(meta, dict) and PAUSE_KEY in meta
