"""Parsing and validation of ``BELAY["CELERY"]``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from django_belay.conf._reader import Section

KEYS = ("APP", "ISOLATION", "RERUN", "TASKS", "QUEUES", "BEAT", "HIGH_PRIORITY_FIRST")
#: The default of ``MAX_INPUT_BYTES`` with the bridge, because brokers accept large messages.
MAX_MESSAGE_BYTES = 8_000_000  # A journal record holds a job of up to 8 MiB.
#: The default of ``SHUTDOWN_GRACE`` with the bridge, because an interrupted task does not run again.
SHUTDOWN_GRACE_S = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CelerySettings:
    """The options of the Celery bridge. ``None`` derives a value from Celery's own configuration."""

    app: str
    isolation: Literal["process", "thread"] = "process"
    rerun: bool | None = None
    is_partial: bool = False
    tasks: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()
    beat: bool = True
    high_priority_first: bool | None = None


def read_celery(root: Section) -> CelerySettings | None:
    """Return the bridge's options, or ``None`` if it is not enabled."""
    if root.values.get("CELERY") is None:
        return None
    section = root.section("CELERY")
    section.reject_unknown_keys(KEYS)
    if section.values.get("APP") is None:
        section.reject("APP", "is missing", 'Use the path of your Celery app, such as "mysite.celery.app".')
    app = section.optional_text("APP")
    is_partial = "TASKS" in section.values or "QUEUES" in section.values
    settings = CelerySettings(
        app=app or "",
        isolation=section.choice("ISOLATION", "process", ("process", "thread")),
        rerun=_read_optional_flag(section, "RERUN"),
        is_partial=is_partial,
        tasks=_read_patterns(section, "TASKS"),
        queues=_read_patterns(section, "QUEUES"),
        beat=section.flag("BEAT", not is_partial),
        high_priority_first=_read_optional_flag(section, "HIGH_PRIORITY_FIRST"),
    )
    return settings if app else None


def _read_optional_flag(section: Section, key: str) -> bool | None:
    return None if section.values.get(key) is None else section.flag(key, False)


def _read_patterns(section: Section, key: str) -> tuple[str, ...]:
    hint = "Use a list of names, which can contain * as a wildcard."
    return section.names(key, hint, kinds=(list, tuple, set))
