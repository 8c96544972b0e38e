"""Shows a worker's log on the console unless the project has configured logging for it."""

import logging
import time

from django.conf import settings

from django_belay._compat.cpython import list_loggers
from django_belay.registry import registry
from django_belay.utils.log import ConsoleHandler, escape_record, escape_unsafe_traceback

#: These log the exception of a failed task, in addition to the worker.
_TASK_LOGGERS = ("django.tasks", "django_tasks", "celery.app.trace")


def logs_every_job(verbosity: int) -> bool:
    return verbosity >= 2 or (verbosity == 1 and settings.DEBUG)


def enable_loggers() -> None:
    """Undo ``disable_existing_loggers`` for the package's loggers and those behind ``ctx.log``.

    That option is on by default, and disables whichever loggers a process created before ``django.setup()``.
    """
    modules = {definition.function.__module__ for definition in registry}
    for name, logger in list_loggers().items():
        if isinstance(logger, logging.Logger) and (name in modules or name.split(".")[0] == "django_belay"):
            logger.disabled = False


def configure_logging(verbosity: int) -> None:
    """Set up the package's loggers and those behind ``ctx.log``."""
    enable_loggers()  # Loading the project may have set Django up again, as Celery does.
    formatter = logging.Formatter("%(asctime)s %(message)s", "%Y-%m-%d %H:%M:%SZ")
    formatter.converter = time.gmtime
    handler = ConsoleHandler()
    handler.setFormatter(formatter)
    modules = {definition.function.__module__ for definition in registry}
    # Sorted, so that a package comes before its modules and no record is handled twice.
    for name in sorted({"django_belay", *modules}):
        logger = logging.getLogger(name)
        is_configured = _has_handlers(name)
        if not is_configured:
            logger.addHandler(handler)
        if verbosity >= 2 or (logs_every_job(verbosity) and not is_configured and not logger.level):
            logger.setLevel(
                min(logger.getEffectiveLevel(), logging.DEBUG if verbosity >= 3 else logging.INFO)
            )
    for name in _TASK_LOGGERS:
        logging.getLogger(name).addFilter(escape_unsafe_traceback)
    if logging.lastResort:  # It prints the warnings of loggers that have no handler.
        logging.lastResort.addFilter(escape_record)
    budget_logger = logging.getLogger("django_belay.connections")
    if verbosity >= 1 and not budget_logger.level:
        budget_logger.setLevel(logging.INFO)


def _has_handlers(name: str) -> bool:
    children = [child for child in list_loggers() if child.startswith(f"{name}.")]
    return any(logging.getLogger(logger_name).hasHandlers() for logger_name in (name, *children))
