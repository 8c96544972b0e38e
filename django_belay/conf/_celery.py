"""Parsing and validation of ``BELAY["CELERY"]``."""

from dataclasses import dataclass
from typing import Literal

from django_belay.parsing.settings import Section, get_keys, setting

#: The default of ``MAX_INPUT_BYTES`` with the bridge, because brokers accept large messages.
MAX_MESSAGE_BYTES = 32_000_000
#: The same on the journal, where a record holds a job of up to 8 MiB.
MAX_JOURNAL_MESSAGE_BYTES = 8_000_000
#: The default of ``SHUTDOWN_GRACE`` with the bridge, because an interrupted task does not run again.
SHUTDOWN_GRACE_S = 3600.0


def _read_app(section: Section, key: str, default: str) -> str:
    if section.values.get(key) is None:
        section.reject(key, "is missing", 'Use the path of your Celery app, such as "mysite.celery.app".')
    return section.text(key, None) or default


def _read_patterns(section: Section, key: str, default: tuple[str, ...]) -> tuple[str, ...]:
    hint = "Use a list of names, which can contain * as a wildcard."
    return section.names(key, default, hint=hint, kinds=(list, tuple, set))


@dataclass(frozen=True, kw_only=True)
class CelerySettings:
    """The options of the Celery bridge. ``None`` derives a value from Celery's own configuration."""

    app: str = setting("", _read_app, key="APP")
    isolation: Literal["process", "thread"] = setting(
        "process", Section.choice, key="ISOLATION", allowed=("process", "thread")
    )
    rerun: bool | None = setting(None, Section.optional_flag, key="RERUN")
    tasks: tuple[str, ...] = setting((), _read_patterns, key="TASKS")
    queues: tuple[str, ...] = setting((), _read_patterns, key="QUEUES")
    broker_apps: tuple[str, ...] = setting((), _read_patterns, key="BROKER_APPS")
    beat: bool = setting(True, Section.flag, key="BEAT")
    high_priority_first: bool | None = setting(None, Section.optional_flag, key="HIGH_PRIORITY_FIRST")
    is_partial: bool = False


KEYS = get_keys(CelerySettings)


def read_celery(root: Section) -> CelerySettings | None:
    """Return the bridge's options, or ``None`` if it is not enabled."""
    if root.values.get("CELERY") is None:
        return None
    section = root.section("CELERY")
    section.reject_unknown_keys(KEYS)
    is_partial = "TASKS" in section.values or "QUEUES" in section.values
    settings = CelerySettings(**section.read(CelerySettings, beat=not is_partial), is_partial=is_partial)
    return settings if settings.app else None
