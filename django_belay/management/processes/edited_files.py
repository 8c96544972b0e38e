"""Under ``--reload``, give each job the current templates and translations.

Like Django's server, the worker doesn't restart for these. A template directory may also hold a database or a log.
"""

from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path

from django_belay._compat.django import list_locale_directories, reset_templates, reset_translations
from django_belay.contract.job import Job
from django_belay.engine.hooks import Hooks
from django_belay.engine.telemetry import call_hook
from django_belay.management.reloader import is_installed

_catalogs: dict[Path, int] = {}


def note_catalogs() -> bool:
    """Note the modification time of each of the project's compiled catalogs, and return whether one has changed."""
    global _catalogs
    found = {}
    for directory in list_locale_directories():
        for file in () if is_installed(str(directory)) else directory.glob("*/LC_MESSAGES/*.mo"):
            with suppress(OSError):
                found[file] = file.stat().st_mtime_ns
    previous, _catalogs = _catalogs, found
    return previous != found


def add_hooks(hooks: Hooks) -> Hooks:
    def around_attempt(job: Job) -> AbstractContextManager[object]:
        call_hook(_refresh)
        return hooks.around_attempt(job)

    return replace(hooks, around_attempt=around_attempt)


def _refresh() -> None:
    if note_catalogs():
        reset_translations()
    reset_templates()
