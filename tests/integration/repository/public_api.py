"""What the manual may name: the public functions and classes, and their keyword arguments."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import Any, get_overloads

import django_belay
from django_belay import client, conf, exceptions, models, tasks_backend, testing
from django_belay._api.options import OF_THE_CODE, OF_THE_ROW
from django_belay.batches import BatchHandle
from django_belay.contract import queue_opts
from django_belay.workflows import WorkflowHandle
from docs.generate.api.source import find

MODULES = {
    name: import_module(f"django_belay.{name}")
    for name in (
        "approvals", "batches", "bulk", "client", "failures", "problems", "queues", "rates", "schedules", "steps", "streams",
        "testing", "workflows",
    )
}  # fmt: skip
HANDLES = (django_belay.JobHandle, WorkflowHandle, BatchHandle)
CONTEXTS = (django_belay.JobContext, django_belay.AsyncJobContext, django_belay.ChunkContext)

JOB_OPTIONS = {*OF_THE_ROW, *OF_THE_CODE, "kind", "aliases"}
STEP_OPTIONS = set(inspect.signature(get_overloads(django_belay.step)[-1]).parameters)
#: The options of ``using()`` on a job function, and on a task of ``django.tasks``.
USING_OPTIONS = set(OF_THE_ROW)
TASK_USING_OPTIONS = {*tasks_backend.ROW_OPTIONS, *tasks_backend._DJANGO_OPTIONS}
#: What the functions that take ``**options`` really accept.
OPTIONS = {
    django_belay.job: JOB_OPTIONS,
    django_belay.step: STEP_OPTIONS,
    django_belay.JobFunction.using: USING_OPTIONS,
    client.enqueue_job: USING_OPTIONS,
    MODULES["workflows"].call_kind: USING_OPTIONS,
    MODULES["bulk"].where: set(inspect.signature(client.list_jobs).parameters) - {"limit"},
    MODULES["queues"].put: set(queue_opts.KEYS),
    testing.override_belay: set(conf.KEYS),
}


def get_using_options(page_text: str) -> set[str]:
    """Return the options that ``using()`` can have on a page, which depend on whether it has tasks of Django."""
    has_tasks = "from django.tasks import" in page_text
    return USING_OPTIONS | TASK_USING_OPTIONS if has_tasks else USING_OPTIONS


def accepts(function: Any, keyword: str) -> bool:
    """Return whether a function or class takes a keyword. One that passes ``**kwargs`` on to a job takes any."""
    function = inspect.unwrap(function)
    kinds = {parameter.kind for parameter in _read_parameters(function)}
    takes_any = inspect.Parameter.VAR_KEYWORD in kinds and function not in OPTIONS
    return takes_any or keyword in list_keywords(function)


def find_callables(name: str) -> list[Any]:
    """Return what a bare name can mean: the package's own function or class, or else any with that name."""
    if name in ("job", "step"):  # Methods have these names too.
        return [getattr(django_belay, name)]
    return _index_callables().get(name, [])


@cache
def list_all_keywords() -> frozenset[str]:
    """Return the keyword arguments of everything that is public."""
    functions = [function for functions in _index_callables().values() for function in functions]
    # Importing Pydantic AI takes seconds.
    agent = find("django_belay.contrib.pydantic_ai.DurableAgent.__init__").parameters
    return frozenset({one.name for one in agent}.union(*map(list_keywords, functions)))


def list_keywords(function: Any) -> set[str]:
    parameters = _read_parameters(function)
    named = {one.name for one in parameters if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)}
    return named | OPTIONS.get(function, set())


def _read_parameters(function: Any) -> list[inspect.Parameter]:
    try:
        return list(inspect.signature(function).parameters.values())
    except ValueError:  # An exception without a constructor of its own has no signature.
        return []


@cache
def _index_callables() -> dict[str, list[Any]]:
    index = defaultdict(list)
    for name, value in _list_exports():
        if callable(value):
            index[name].append(value)
        if inspect.isclass(value) and not issubclass(value, BaseException):
            for member, method in inspect.getmembers(value, inspect.isfunction):
                if not member.startswith("_") and method.__module__.startswith("django_belay"):
                    index[member].append(method)
    return dict(index)


def _list_exports() -> Iterator[tuple[str, Any]]:
    for module in (django_belay, *MODULES.values()):
        yield from ((name, getattr(module, name)) for name in module.__all__)
    for name, value in vars(exceptions).items():
        if inspect.isclass(value) and issubclass(value, BaseException):
            yield name, value
    yield "JobQuerySet", models.JobQuerySet
