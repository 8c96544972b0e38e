"""Describe the public API as a flat mapping, and compare two such descriptions.

Each key names something that a program can depend on. Its value lists the parameters of a callable, and
is ``None`` for everything else. Keys do not mention where an object is defined, so internals can move.
"""

import argparse
import asyncio
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, get_overloads

from django.apps import apps
from django.contrib import admin
from django.core.management import BaseCommand, get_commands, load_command_class

import django_belay
from django_belay import conf
from django_belay._api.options import OF_THE_CODE, OF_THE_ROW
from django_belay.conf import _celery

Parameters = list[str] | None
Entries = Iterator[tuple[str, Parameters]]

EXPORTING = ("", ".client", ".bulk", ".batches", ".workflows", ".queues", ".rates", ".schedules", ".streams",
             ".tasks_backend", ".testing", ".steps", ".approvals", ".failures", ".problems", ".logs")  # fmt: skip
DOCUMENTED = (
    "databases:with_belay_index", "inspection.waiting:wait_for_index", "contrib.health:health",
    "contrib.prometheus:metrics", "contrib.sse:event_stream", "contrib.opentelemetry:carry",
    "contrib.opentelemetry:trace", "testing.postgres:find_postgres",
    "testing.postgres:PostgresNotFound", "admin:register",
)  # fmt: skip
# Named in settings, migrations, package metadata, pickled jobs or stored errors. Only the path is public.
REFERENCED = (
    "storage.postgres", "storage.journal", "routers:BelayRouter", "inspection.base:DatabaseWrapper",
    "apps:BelayConfig", "fields:InstantField", "fields:StoredJSONField", "fields:TextArrayField",
    "migrations._operation", "migrations.0001_initial", "testing.plugin", "_version",
    "migrations.0002_step_sequence_index", "migrations.0003_admin_pages", "migrations.0004_rollups",
    "migrations.0005_unresolved_failures", "jobs:_restore", "registry:JobOptions", "engine.isolation:ProcessDied",
    "admin:ApprovalAdmin", "admin:CronAdmin", "admin:FailureAdmin", "admin:HistoryAdmin", "admin:JobAdmin",
    "admin:OverviewAdmin", "admin:QueueAdmin",
)  # fmt: skip
# The documented names in ``contrib`` that ``describe_integrations()`` adds.
CONTRIB = ("prometheus:BelayCollector", "pydantic_ai:DurableAgent", "sse:job_status")
# Returned by public functions. Only the members are public: update these paths when a class moves.
RETURNED = (
    "storage.base:Controlled", "storage.base:QueueStats", "storage.base:JobFilter", "engine.replay_report:Replay",
    "handles:EnqueueReport", "handles:StepRecord", "handles:Job", "handles:Event", "handles:Signal",
)  # fmt: skip
# Constructors and methods of public classes that only the package itself calls.
INTERNAL = re.compile(
    r"(\w*(Context|Handle)|Compensation|JobFunction|EnqueueReport|Deferred|BelayTask)\.__init__"
    r"|\w+\.(of|of_\w+|row|with_argument|endings\w*)"
    r"|Controlled\.(missing|refused|blocked)"
    r"|Deferred\.(until_commit|replace|run)|BelayTestMixin\.(__call__|run|setUpClass|databases)"
)


def describe() -> dict[str, Parameters]:
    """Describe the imported version of the package. Django must be set up, with the admin."""
    names = dict.fromkeys([*_commands(), *_settings(), *_models_and_admin(), *_fixtures()])
    return dict(sorted({**dict(_python()), **dict(_model_members()), **names}.items()))


def describe_integrations() -> dict[str, Parameters]:
    """Describe the parts that need optional packages, which take seconds to import."""
    return dict(sorted(dict([*_contrib(), *_mcp_tools()]).items()))


def breaking_changes(released: dict[str, Parameters], current: dict[str, Parameters]) -> list[str]:
    """List the differences that could break a program written for ``released``."""
    changes = []
    for key, old in released.items():
        if key not in current:
            changes.append(f"{key}: removed")
        elif not _accepts_old_calls(old, current[key]):
            changes.append(f"{key}: {old} became {current[key]}")
    return changes


def parameters(function: Any) -> list[str]:
    """List parameters as in source code, without annotations. Defaults other than literals are ``...``."""
    plain = []
    for index, one in enumerate(inspect.signature(function).parameters.values()):
        if one.name == "self":
            continue
        # Callers cannot use the names of these kinds of parameter.
        names = {one.POSITIONAL_ONLY: f"_{index}", one.VAR_POSITIONAL: "args", one.VAR_KEYWORD: "kwargs"}
        if one.kind is one.KEYWORD_ONLY and not {"*", "*args"} & set(plain):
            plain.append("*")
        text = str(inspect.Parameter(names.get(one.kind, one.name), one.kind))
        if one.default is not one.empty:
            text += f"={one.default!r}" if isinstance(one.default, str | int | float | None) else "=..."
        plain.append(text)
    return plain


def _accepts_old_calls(old: Parameters, new: Parameters) -> bool:
    if old is None or new is None:
        return old is None
    # A required parameter may gain a default.
    new = [name if (name := one.partition("=")[0]) in old else one for one in new]
    positional = old[: old.index("*args") + 1] if "*args" in old else old[: [*old, "*"].index("*")]
    positional = [one for one in positional if one != "**kwargs"]
    return (
        new[: len(positional)] == positional
        and set(old) - {"*"} <= set(new)
        and all("=" in one or one.startswith("*") for one in set(new) - set(old))
    )


def _python() -> Entries:
    paths = [f"django_belay.{path}" for path in DOCUMENTED]
    for suffix in EXPORTING:
        paths += [f"django_belay{suffix}:{name}" for name in import_module(f"django_belay{suffix}").__all__]
    for name, value in vars(django_belay.exceptions).items():
        if inspect.isclass(value) and issubclass(value, BaseException):
            paths.append(f"django_belay.exceptions:{name}")
    for name, value in vars(import_module("django_belay.signals")).items():
        if hasattr(value, "receivers"):
            paths.append(f"django_belay.signals:{name}")
    for path in paths:
        yield from _object(path)
    yield "options @step", parameters(get_overloads(django_belay.step)[-1])
    for path in REFERENCED:
        module, _, name = path.partition(":")
        if hasattr(import_module(f"django_belay.{module}"), name or "__name__"):
            yield f"django_belay.{path}", None
    for path in RETURNED:
        yield from _members(resolve_name(f"django_belay.{path}"))


def _object(path: str) -> Entries:
    value = resolve_name(path)
    if not inspect.isclass(value):
        yield _entry(path, value)
        return
    is_public = _is_ours(value.__init__) and not INTERNAL.fullmatch(f"{value.__name__}.__init__")
    yield path, parameters(value.__init__) if is_public else None
    yield from _members(value)
    if issubclass(value, BaseException):
        name = path.partition(":")[2]
        yield f"stored error {value.__module__}.{name}", None
        yield from ((f"{name} is a {base.__name__}", None) for base in value.__mro__[1:-2])


def _definitions(module_name: str) -> Iterator[tuple[str, Any]]:
    """Yield the public functions and classes that a module or its submodules define."""
    for name, value in vars(import_module(module_name)).items():
        if not name.startswith("_") and callable(value) and value.__module__.startswith(module_name):
            yield name, value


def _contrib() -> Entries:
    for path in CONTRIB:
        yield from _object(f"django_belay.contrib.{path}")
    backend = "django_belay.contrib.celery.results:ResultBackend"  # Celery's settings name it.
    yield _entry(backend, resolve_name(backend))
    source = inspect.getsource(import_module("django_belay.contrib.prometheus"))
    yield from ((f"metric {name}", None) for name in set(re.findall(r'"(belay_\w+)"', source)))


def _mcp_tools() -> Entries:
    from django_belay.management.mcp_server import build_server

    for action in ("", "retry", "cancel", "signal", "steer"):
        for tool in asyncio.run(build_server("", [action]).list_tools()):
            if bool(action) == bool(tool.annotations and tool.annotations.read_only_hint):
                continue
            arguments = [
                f"{name}={schema['default']!r}" if "default" in schema else name
                for name, schema in tool.input_schema["properties"].items()
            ]
            yield f"mcp tool {tool.name} {action and '--allow'} {action}".strip(), ["*", *arguments]


def _is_ours(value: Any) -> bool:
    return getattr(value, "__module__", "").startswith("django_belay")


def _entry(key: str, value: Any) -> tuple[str, Parameters]:
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return key, None
    return f"{key} (async)" if inspect.iscoroutinefunction(value) else key, parameters(value)


def _members(cls: type) -> Entries:
    for base in filter(_is_ours, cls.__mro__):
        for name in {*vars(base), *inspect.get_annotations(base)}:
            if INTERNAL.fullmatch(f"{cls.__name__}.{name}"):
                continue
            if re.fullmatch("[a-zA-Z].*|__(await|call|len|a?iter|getitem|a?enter|bool)__", name):
                yield _entry(f"{cls.__name__}.{name}", getattr(cls, name, None))


def _commands() -> Iterator[str]:
    inherited = BaseCommand().create_parser("", "")._actions
    from_django = {flag for action in inherited for flag in action.option_strings}
    for name, app in get_commands().items():
        if app == "django_belay":
            yield from _arguments(name, load_command_class(app, name).create_parser("", name), from_django)


def _arguments(command: str, parser: argparse.ArgumentParser, skipped: set[str]) -> Iterator[str]:
    yield command
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, subparser in action.choices.items():
                yield from _arguments(f"{command} {name}", subparser, skipped)
            continue
        for flag in set(action.option_strings or [f"<{action.dest}>"]) - skipped:
            takes_value = action.option_strings and action.nargs != 0
            for value in action.choices or ["VALUE" if takes_value else ""]:
                yield f"{command} {flag} {value}".strip()


def _settings() -> Iterator[str]:
    groups = {
        "setting": set(conf.KEYS) - {"CLOCK"},  # Only simulated_time() and the tests set it.
        "setting QUEUES": conf.QUEUE_KEYS,
        "setting CRONS": conf.CRON_KEYS,
        "setting CELERY": _celery.KEYS,
        "setting STORAGE postgres": conf.PostgresOptions.__dataclass_fields__,
        "setting STORAGE journal": conf.JournalOptions.__dataclass_fields__,
        "option @job": (*OF_THE_ROW, *OF_THE_CODE),
        "option using": OF_THE_ROW,
    }
    return (f"{group} {key}" for group, keys in groups.items() for key in keys)


def _fixtures() -> Iterator[str]:
    names = vars(import_module("django_belay.testing.plugin"))
    return (f"fixture {name}" for name in names if name.startswith("belay_"))


def _model_members() -> Entries:
    """Describe the methods and properties that the models and querysets add to Django's."""
    for name, cls in _definitions("django_belay.models"):
        if inspect.isclass(cls) and not name.startswith("ReadOnly"):
            for member, value in vars(cls).items():
                if not member.startswith("_") and (isinstance(value, property) or inspect.isfunction(value)):
                    yield _entry(f"django_belay.models:{name}.{member}", value)


def _models_and_admin() -> Iterator[str]:
    for model in apps.get_app_config("belay").get_models():
        meta = model._meta
        yield f"django_belay.models:{resolve_name(f'django_belay.models:{model.__name__}').__name__}"
        yield from (f"field {meta.label}.{field.name}" for field in meta.get_fields())
        yield from (f"permission {action}_{meta.model_name}" for action in meta.default_permissions)
        yield from (f"permission {codename}" for codename, _ in meta.permissions)
        if admin.site.is_registered(model):
            for url in admin.site.get_model_admin(model).urls:
                if url.name:
                    yield f"url {url.name} belay/{meta.model_name}/{url.pattern}"
