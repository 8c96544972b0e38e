"""Import the modules that define jobs, and find those that a worker does not import."""

import ast
import os
import sys
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path

from django.apps import AppConfig, apps
from django.conf import settings
from django.core.checks import run_checks
from django.template import engines
from django.utils.module_loading import import_string, module_has_submodule

from django_belay import conf
from django_belay.engine.telemetry import worker_log
from django_belay.registry import JobDefinition, registry

#: The exception raised by each module that could not be imported. The system checks report it, so that an unused
#: module cannot prevent the project from starting.
import_errors: dict[str, BaseException] = {}
_startup_modules: set[str] = set()

_DECORATORS = ("django_belay.job", "django_belay.jobs.job")


def track_startup() -> None:
    """Record the modules that register jobs during ``django.setup()``, including later apps' ``ready()``."""
    _startup_modules.update(definition.function.__module__ for definition in registry)
    registry.on_register = _record


def _record(definition: JobDefinition) -> None:
    if not apps.ready:
        _startup_modules.add(definition.function.__module__)


def import_jobs_modules(name: str) -> None:
    """Import each app's module with this name. An error is raised, unless it is in a library that has no jobs."""
    for app in _list_apps_with(name):
        try:
            import_module(f"{app.name}.{name}")
        except (Exception, SystemExit) as error:
            modules = _modules(app.name, Path(app.path))
            if not _is_library(app) or any(_defines_jobs(file) for _, file in modules):
                raise
            import_errors[f"{app.name}.{name}"] = error


def import_all_tasks_modules() -> None:
    """Import each app's ``tasks`` module, for ``django.tasks``."""
    for app in _list_apps_with("tasks"):
        _try_import(f"{app.name}.tasks")


def import_tasks_modules() -> None:
    """Import each app's ``tasks`` module or package if it uses ``@job``.

    Other ``tasks`` modules belong to other queues, which may not even be installed.
    """
    for app in apps.get_app_configs():
        name, path = f"{app.name}.tasks", Path(app.path, "tasks")
        for module, file in [(name, path.with_suffix(".py")), *_modules(name, path)]:
            if module not in sys.modules and _defines_jobs(file):
                _try_import(module)


def _list_apps_with(name: str) -> list[AppConfig]:
    return [app for app in apps.get_app_configs() if module_has_submodule(app.module, name)]


def _is_library(app: AppConfig) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(Path(app.path).parts)


def _try_import(module: str) -> None:
    if module not in import_errors:
        try:
            with registry.importing():
                import_module(module)
        except (Exception, SystemExit) as error:
            import_errors[module] = error


def log_import_errors() -> None:
    """Report the modules that were skipped. A worker doesn't run the check that lists them."""
    for module, error in import_errors.items():
        if module not in sys.modules:
            worker_log.warning("Could not load %s, which may define jobs.", module, exc_info=error)


def imports_request_code() -> bool:
    """Return whether workers import the URLconf, the middleware and the template tags."""
    config = conf.get_for_checks()
    return config.autodiscover_tasks if config.celery is None else not os.environ.get("CELERY_SKIP_CHECKS")


def import_request_code(*, runs_jobs: bool = True) -> None:
    """Register the jobs that only code for requests imports. An error there must not stop other jobs."""

    def load(name: str, function: Callable[[], object]) -> None:
        try:
            with registry.importing():
                function()
        except Exception:
            if runs_jobs:
                worker_log.warning("Could not load %s, which may define jobs.", name, exc_info=True)

    if not imports_request_code():
        return
    for path in settings.MIDDLEWARE:
        load(path, lambda: import_string(path))  # noqa: B023 - it is called at once
    urlconf = getattr(settings, "ROOT_URLCONF", None)
    if isinstance(urlconf, str) and urlconf:
        load(urlconf, lambda: import_module(urlconf))
    load("the template tags", engines.all)
    if runs_jobs and conf.get_for_checks().celery is not None:
        load("the system checks", _run_checks_once)  # Celery's worker has the tasks that any check imports.


@cache
def _run_checks_once() -> None:
    """Run the checks for their imports. A process may call ``replay()`` many times."""
    run_checks()


def find_undiscovered() -> list[str]:
    """Return the modules that define jobs and that a worker does not import."""
    import_request_code(runs_jobs=False)
    jobs = (
        []
        if imports_request_code()
        else [definition for definition in registry if definition.extension is None]
    )
    undiscovered = {definition.function.__module__ for definition in jobs} - _startup_modules
    for app in apps.get_app_configs():
        if app.name != "django_belay" and not _is_library(app):
            modules = _modules(app.name, Path(app.path))
            undiscovered.update(
                name for name, file in modules if name not in sys.modules and _defines_jobs(file)
            )
    undiscovered.update(name for name in import_errors if name not in sys.modules)
    return sorted(name for name in undiscovered if not any(map(_is_ignored, name.split("."))))


def _modules(package: str, directory: Path) -> Iterator[tuple[str, Path]]:
    """Yield the name and source file of each module in a package, without importing any."""
    try:
        entries = sorted(os.listdir(directory))
    except OSError:
        return
    for entry in entries:
        name, path = entry.removesuffix(".py"), directory / entry
        if not name.isidentifier() or _is_ignored(name):
            continue
        if name != entry:
            yield package if name == "__init__" else f"{package}.{name}", path
        elif os.path.isfile(path / "__init__.py"):
            yield from _modules(f"{package}.{name}", path)


def _is_ignored(name: str) -> bool:
    """Return whether a module holds tests or migrations, which workers do not need to import."""
    is_test = name in ("test", "tests", "conftest") or name.startswith(("test_", "tests_"))
    return is_test or name.endswith(("_test", "_tests")) or name == "migrations"


def _defines_jobs(file: Path) -> bool:
    """Return whether a source file refers to this package's ``job`` decorator."""
    try:
        source = file.read_bytes()
        nodes = list(ast.walk(ast.parse(source))) if b"django_belay" in source else []
    except OSError, SyntaxError, ValueError:
        return False
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported.update({alias.asname or alias.name: prefix + alias.name for alias in node.names})
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute):
            first, dot, rest = ast.unparse(node).partition(".")
            if imported.get(first, first) + dot + rest in _DECORATORS:
                return True
    return False
