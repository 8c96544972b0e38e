"""The app configuration."""

import atexit
import os
import sys
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.signals import request_started
from django.db.models.signals import post_migrate, pre_migrate
from django.utils.module_loading import import_string
from django.utils.translation import gettext_lazy as _

from django_belay._compat.django import prepend_router
from django_belay.databases import ROUTER
from django_belay.registry import registry
from django_belay.utils.imports import when_imported

if sys.argv[1:2] == ["belay_mcp"]:  # The project may print while it loads, long before the command starts.
    from django_belay.management import protocol_output

    protocol_output.reserve()


class BelayConfig(AppConfig):
    """Registers the system checks and imports each app's jobs, without querying the database."""

    name = "django_belay"
    label = "belay"
    verbose_name = _("Background jobs")
    default_auto_field = "django.db.models.BigAutoField"

    def import_models(self) -> None:
        super().import_models()
        registry.discover = _discover_jobs

    def ready(self) -> None:
        from django_belay import checks, conf  # noqa: F401 - importing checks registers them
        from django_belay._api import discovery
        from django_belay._platform import files
        from django_belay.inspection.connection import close_index
        from django_belay.management import take_over
        from django_belay.management.worker_logging import enable_loggers

        enable_loggers()
        pre_migrate.connect(_create_tables, sender=self)
        post_migrate.connect(_report_unfinished_jobs, sender=self)
        request_started.connect(_note_request)
        atexit.register(_remove_test_journals, os.getpid())
        if not files.CAN_REPLACE_OPEN_FILES:
            atexit.register(close_index)  # Runs first, so that the temporary indexes can be deleted.
        # read() never raises. The system checks report invalid settings.
        config, _problems = conf.read(getattr(settings, "BELAY", {}))
        self.install_router()
        if config.journal is not None:
            # Spare the first enqueue this import, as it may hold the write lock.
            import django_belay.db.journal  # noqa: F401
        discovery.track_startup()
        _discover_jobs()
        if config.celery is not None:
            from django_belay.contrib.celery import install

            install(config.celery)
        when_imported("celery", _record_celery_tasks)
        take_over.on_ready(self)

    def install_router(self) -> None:
        from django_belay import conf, routers

        config, _problems = conf.read(getattr(settings, "BELAY", {}))
        if config.journal is not None:
            prepend_router(routers.BelayRouter(), ROUTER)


def _discover_jobs() -> None:
    from django_belay import conf
    from django_belay._api import discovery

    if not apps.models_ready:
        return
    registry.discover = None
    config, _problems = conf.read(getattr(settings, "BELAY", {}))
    if config.autodiscover:
        discovery.import_jobs_modules(config.autodiscover)
    if _has_tasks():
        # Workers only run tasks that @task has defined. They never import a path stored in a job.
        registry.adopt_task = _adopt_task
        discovery.import_all_tasks_modules()
    if config.autodiscover_tasks:
        discovery.import_tasks_modules()


def _adopt_task(kind: str) -> None:
    if "django.tasks" in sys.modules or "django_tasks" in sys.modules:
        from django_belay.tasks_backend import adopt_task

        adopt_task(kind)


def _record_celery_tasks() -> None:
    from django_belay.contrib.celery import recorded_sends

    recorded_sends.install()


def _remove_test_journals(main_pid: int) -> None:
    if "django.test" in sys.modules and os.getpid() == main_pid:
        from django_belay.db import temporary_directories

        temporary_directories.remove_all()


def _note_request(**_: Any) -> None:
    from django_belay.db import serves_requests

    serves_requests.set()


def _create_tables(**kwargs: Any) -> None:
    # Imported here so that only "migrate" loads the migration framework.
    from django_belay.migrations._operation import prepare_tables

    prepare_tables(**kwargs)


def _report_unfinished_jobs(verbosity: int, **kwargs: Any) -> None:
    from django_belay.management import unfinished_jobs

    is_flush = "plan" not in kwargs  # migrate sends the same signal, with its plan
    if verbosity or not is_flush:  # TransactionTestCase flushes silently after each test.
        unfinished_jobs.report(is_flush=is_flush)


def _has_tasks() -> bool:
    """Return whether ``TASKS`` uses ``BelayBackend`` or a subclass of it."""
    paths = [str(params.get("BACKEND")) for params in getattr(settings, "TASKS", {}).values()]
    if any(path.startswith("django_belay.") for path in paths):
        return True
    custom_paths = [path for path in paths if not path.startswith(("django.tasks.", "django_tasks."))]
    return any(_is_belay_backend(path) for path in custom_paths)


def _is_belay_backend(path: str) -> bool:
    try:
        backend = import_string(path)
        from django_belay.tasks_backend import BelayBackend
    except ImportError:
        return False  # Django reports the error when the first task is defined.
    return isinstance(backend, type) and issubclass(backend, BelayBackend)
