"""Loads the project in every process that this package starts.

Such a process loads ``DJANGO_SETTINGS_MODULE``. If that fails or gives other apps or databases than the worker's
command has, or with ``belay_worker --rerun-command``, it runs its parent's program, such as ``manage.py``, until
that calls ``django.setup()``. That is not the first choice, because a program may take a lock or write a PID
file.
"""

import logging
import os
import runpy
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from typing import Any, NoReturn

import django
from django.apps import AppConfig, apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from django_belay._compat.django import finish_setup, get_all_settings
from django_belay._platform import processes
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.processes.launcher import GEVENT_VARIABLE, child_environment
from django_belay.engine.processes.parent_program import program
from django_belay.exceptions import ConfigurationError
from django_belay.management import take_over
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.worker")


def run(main: Callable[[], int | None]) -> NoReturn:
    """Set Django up as the parent process did, call ``main``, and exit with its result."""
    program.inherit()
    if os.environ.get(GEVENT_VARIABLE):
        _prevent_monkey_patching()
    if program.is_repeated:
        take_over.callback = partial(_run_instead_of_program, main, sys.modules["__main__"].__spec__)
        _run_program()
        take_over.callback = None
    try:
        if os.environ.get("DJANGO_CONFIGURATION") and find_spec("configurations"):
            from configurations import importer

            importer.install()
        django.setup()
    except ImportError, ImproperlyConfigured, ConfigurationError:
        _restart_through_program()
        raise
    if program.project and program.project != describe_project():
        _restart_through_program()
    sys.exit(main())


def _restart_through_program() -> None:
    """Start again by running the parent's program. Return if that has been tried or is impossible."""
    if program.file and not program.is_repeated:
        program.is_repeated = True
        processes.restart(child_environment())  # Django cannot be set up twice.


def describe_project() -> dict[str, Any]:
    """Identify the apps and databases. Credentials and options are left out, as they may vary by process."""
    databases = connections.settings
    places = {
        alias: [database.get(key) for key in ("ENGINE", "HOST", "PORT", "NAME")]
        for alias, database in databases.items()
    }
    return {
        "apps": sorted(config.name for config in apps.get_app_configs()),
        "aliases": sorted(databases),
        "name": fingerprint(databases[DEFAULT_DB_ALIAS].get("NAME")),
        "places": fingerprint(places),
    }


def require_same_project() -> None:
    """Refuse to run jobs with other apps than the command, without one of its databases, or on another one."""
    if not (expected := program.project):
        return
    own = describe_project()
    if names := sorted({*expected["apps"]} ^ {*own["apps"]}):
        problem = f"INSTALLED_APPS differs in {', '.join(names)}"
    elif names := sorted({*expected["aliases"]} - {*own["aliases"]}):
        problem = f"DATABASES lacks {', '.join(names)}"
    elif expected["name"] != own["name"]:
        problem = "the default database has another NAME"
    else:
        return
    raise ConfigurationError(
        f"This process has other settings than the belay_worker command: {problem}. If the command changes "
        "them, use belay_worker --preload. If you edited them, restart the worker."
    )


def fingerprint_settings() -> dict[str, str]:
    connections.settings  # noqa: B018 - the first access adds defaults to DATABASES
    return {name: fingerprint(value) for name, value in get_all_settings().items()}


def report_different_settings() -> None:
    """Warn about settings that differ from the supervisor's."""
    own = fingerprint_settings()
    if names := sorted(name for name, value in program.settings.items() if own.get(name) != value):
        logger.warning(
            "These settings differ between the supervisor and its worker process: %s. If your command changes "
            "them, use belay_worker --preload or --rerun-command. If you edited them, restart the worker. If they are "
            "random, give them fixed values.",
            ", ".join(names),
        )


def _run_program() -> None:
    """Run the parent's program. Return if it does not set Django up, unless it fails with the settings loaded."""
    sys.argv[:] = program.arguments
    try:
        if program.module:
            runpy.run_module(program.module, run_name=program.name, alter_sys=True)
        else:
            runpy.run_path(program.file, run_name=program.name)
    except Exception, SystemExit:  # It may need a port or a lock that the parent holds.
        if settings.configured:
            raise
        logger.warning(
            "Could not run %s again. Loading the settings without it.", program.file, exc_info=True
        )


def _run_instead_of_program(
    main: Callable[[], int | None], spec: ModuleSpec | None, app_config: AppConfig
) -> NoReturn:
    # multiprocessing and Django's reloader start the module that this names.
    sys.modules["__main__"].__spec__ = spec
    try:
        finish_setup(app_config)
        code = main()
    except Exception as error:  # The program could catch it and continue.
        sys.excepthook(type(error), error, error.__traceback__)
        code = 1
    sys.exit(code)


def exit_now(code: int) -> NoReturn:
    """Flush the output and exit, without waiting for threads or leaving any ``with`` block."""
    with suppress(Exception):
        logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # a job may have closed it
            stream.flush()
    os._exit(code)


def _prevent_monkey_patching() -> None:
    """Keep real threads: timeouts interrupt them, and the event loop needs one to itself."""
    from gevent import events

    def veto_patch(event: object) -> None:
        if isinstance(event, events.GeventWillPatchAllEvent | events.GeventWillPatchModuleEvent):
            raise events.DoNotPatch

    events.subscribers.append(veto_patch)
