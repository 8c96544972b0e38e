"""Exception classes that a setting names by dotted path.

``@task`` needs a task's options while its module is being imported. The models may not be loaded yet, and the
exception's module may be the one that imports the task. Its options therefore hold a stand-in for each path.
"""

from collections.abc import Iterator
from functools import cache
from operator import attrgetter
from typing import Any

from django.utils.module_loading import import_string

from django_belay.engine.options import is_exception_class
from django_belay.exceptions import ConfigurationError
from django_belay.registry import JobOptions

OPTIONS = ("retry_on", "give_up_on")


def import_exception(setting: str, path: str) -> type[BaseException]:
    """Import an exception class, or raise a ``ConfigurationError`` that names the ``setting``."""
    try:
        imported: type[BaseException] = _import_nested(path)
    except (ImportError, AttributeError, TypeError, ValueError) as error:  # A leading dot is no ImportError.
        raise ConfigurationError(f"{setting}: cannot import {path!r}: {error}") from error
    if not is_exception_class(imported):
        raise ConfigurationError(f"{setting}: {path!r} must be an exception class.")
    return imported


def _import_nested(path: str) -> Any:
    """Like ``import_string()``, but also find a class's attribute, such as a model's ``DoesNotExist``."""
    try:
        return import_string(path)
    except ModuleNotFoundError as error:
        owner = error.name or ""
        if "." not in owner or not path.startswith(f"{owner}."):
            raise
    return attrgetter(path.removeprefix(f"{owner}."))(import_string(owner))


class ExceptionPath(type):
    """The metaclass of a stand-in, which ``isinstance()`` treats as the class at its path."""

    setting: str
    path: str

    def load(cls) -> type[BaseException]:
        """Import the class, or raise ``ConfigurationError``."""
        return import_exception(cls.setting, cls.path)

    def __instancecheck__(cls, error: object) -> bool:
        try:
            return isinstance(error, cls.load())
        except ConfigurationError:
            # The task has already reported the invalid path. Raising it again would prevent the ack.
            return False


def replace_paths(setting: str, value: Any) -> Any:
    """Return the value of an option with a stand-in in place of each dotted path."""
    if isinstance(value, list | tuple):
        return [replace_paths(setting, item) for item in value]
    return _make_stand_in(setting, value) if isinstance(value, str) else value


def find_paths(options: JobOptions) -> Iterator[ExceptionPath]:
    errors: tuple[object, ...] = (*(options.retry_on or ()), *options.give_up_on)
    return (error for error in errors if isinstance(error, ExceptionPath))


@cache
def _make_stand_in(setting: str, path: str) -> ExceptionPath:
    return ExceptionPath("StandIn", (Exception,), {"setting": setting, "path": path})
