"""Run a project's Celery tasks as jobs. ``BELAY["CELERY"]`` enables the bridge.

Celery still builds each message and runs each task. The bridge replaces the broker, the worker and beat.
This module can be imported without Celery.
"""

from __future__ import annotations

from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING

from django_belay.conf._celery import CelerySettings
from django_belay.exceptions import ConfigurationError
from django_belay.records.reserved import CELERY_TASK
from django_belay.utils.boundary import Boundary


def _load() -> ModuleType:
    from django_belay.contrib.celery import bridge

    return bridge


if TYPE_CHECKING:
    from django_belay.contrib.celery import bridge as _bridge_module
else:
    _bridge_module = Boundary(_load)

_bridge: _bridge_module.Bridge | None = None


def install(settings: CelerySettings) -> None:
    """Connect the project's Celery app to the job queue.

    Raises:
        ConfigurationError: Celery is not installed, or the app cannot be imported.
    """
    global _bridge
    if _bridge is not None and _bridge.settings.app == settings.app:
        return  # Django calls ready() again when a test overrides INSTALLED_APPS.
    if find_spec("celery") is None:
        raise ConfigurationError('BELAY["CELERY"] needs Celery. Run: pip install "django-belay[celery]"')
    _bridge = _bridge_module.Bridge(settings)
    _bridge.install()


def get_bridge() -> _bridge_module.Bridge | None:
    """Return the installed bridge, or ``None`` if it is not enabled."""
    return _bridge


def unique_key(task_id: str) -> str:
    """Return the key of a task's job. It is also the scope of the signals that hold the task's state."""
    return f"{CELERY_TASK}{task_id}"
