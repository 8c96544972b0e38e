"""Compatibility between ``django.tasks`` and its backport, the ``django-tasks`` package.

The backend uses Django's classes on Django 6.0 and later, and the backport's on 5.2. A project on
Django 6 can use both APIs at once, so signals and exceptions have to reach the users of either.
"""

from __future__ import annotations

import json
import re
import sys
from functools import cache
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

import django
from django.dispatch import Signal


def check_backport_version() -> None:
    """Raise ``ImportError`` if the installed django-tasks predates the API of ``django.tasks``."""
    installed = version("django-tasks")
    if [int(part) for part in re.findall(r"\d+", installed)[:2]] < [0, 12]:
        raise ImportError(
            f"django_belay does not support django-tasks {installed} on Django {django.get_version()}. "
            "Upgrade it: pip install 'django-tasks>=0.12'"
        )


if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
    from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
else:
    try:
        check_backport_version()
    except ModuleNotFoundError as error:
        raise ImportError(
            "django.tasks requires Django 6.0 or later. Install the backport: pip install django-tasks"
        ) from error
    from django_tasks import exceptions as _exceptions
    from django_tasks import task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
    from django_tasks.exceptions import TaskResultDoesNotExist, TaskResultMismatch
    from django_tasks.signals import task_enqueued, task_finished, task_started
    from django_tasks.utils import normalize_json

    # The class is named InvalidTaskError in releases up to 0.12.
    InvalidTask = getattr(_exceptions, "InvalidTask", None) or _exceptions.InvalidTaskError

if TYPE_CHECKING:  # These classes are generic only in the stubs.
    AnyTask: TypeAlias = Task[..., Any]
    AnyResult: TypeAlias = TaskResult[..., Any]
else:
    AnyTask, AnyResult = Task, TaskResult

__all__ = [
    "AnyResult",
    "AnyTask",
    "BaseTaskBackend",
    "InvalidTask",
    "Task",
    "TaskContext",
    "TaskError",
    "TaskResult",
    "TaskResultDoesNotExist",
    "TaskResultMismatch",
    "TaskResultStatus",
    "check_backport_version",
    "task_backends",
    "task_enqueued",
    "task_exception",
    "task_finished",
    "task_signals",
    "task_started",
    "to_json",
]


def task_signals(name: Literal["task_enqueued", "task_started", "task_finished"]) -> list[Signal]:
    """Return this signal of both APIs. An API that was never imported has no receivers and is omitted."""
    modules = (sys.modules.get("django.tasks.signals"), sys.modules.get("django_tasks.signals"))
    return [getattr(module, name) for module in modules if hasattr(module, name)]


def task_exception(cls: type[Exception], message: str) -> Exception:
    """Return an instance of ``cls`` that the backport's equivalent class catches too."""
    backport = sys.modules.get("django_tasks.exceptions")
    other = getattr(backport, cls.__name__, None) or getattr(backport, f"{cls.__name__}Error", cls)
    return cls(message) if other is cls else _common_subclass(cls, other)(message)  # type: ignore[arg-type]


@cache
def _common_subclass(first: type[Exception], second: type[Exception]) -> type[Exception]:
    return type(first.__name__, (first, second), {"__module__": first.__module__})


def to_json(value: Any) -> Any:
    """Normalize a value as Django does, and convert dictionary keys to strings as a JSONField does."""
    return json.loads(json.dumps(normalize_json(value)))
