"""Every public function that accesses storage has an async variant with the same parameters."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import django_belay
from django_belay import batches, bulk, client, queues, schedules, streams, workflows
from django_belay.batches import Batch, BatchHandle
from django_belay.handles import JobHandle
from django_belay.jobs import JobFunction
from django_belay.workflows import Workflow, WorkflowHandle

MODULES = (django_belay, batches, bulk, client, queues, schedules, streams, workflows)
CLASSES = (Batch, BatchHandle, JobFunction, JobHandle, Workflow, WorkflowHandle)

#: Functions that need no async variant.
SYNC_ONLY = {
    "Batch.add", "Batch.add_many", "JobFunction.using", "Workflow.add", "Workflow.check",
    "JobHandle.of_inserted", "JobHandle.of_insertion", "JobHandle.of_job",
    "django_belay.job", "bulk.where",
    "django_belay.step", "django_belay.current_step", "django_belay.current_context",
    "django_belay.current_async_context", "workflows.call", "workflows.call_kind", "django_belay.next_call_was",
}  # fmt: skip
IRREGULAR_NAMES = {"WorkflowHandle.wait": "await_end", "BatchHandle.wait": "await_end"}
#: Properties that read from storage, and their async variants.
PROPERTIES = {"BatchHandle.on_complete": "aon_complete"}


def calls() -> Iterator[tuple[str, Any, Callable[..., Any]]]:
    for module in MODULES:
        for name in module.__all__:
            yield f"{module.__name__.rpartition('.')[2]}.{name}", module, getattr(module, name)
    for cls in CLASSES:
        for name, function in inspect.getmembers(cls, inspect.isroutine):
            if not name.startswith("_"):
                yield f"{cls.__name__}.{name}", cls, function


def parameters(function: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    params = inspect.signature(function).parameters.values()
    return [(param.name, param.kind, param.default) for param in params]


def is_for_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


SYNC = [
    pytest.param(owner, function, IRREGULAR_NAMES.get(path) or f"a{path.rpartition('.')[2]}", id=path)
    for path, owner, function in calls()
    if inspect.isroutine(function) and not is_for_async(function) and path not in SYNC_ONLY
    if path != "streams.apages"  # Returns an async iterator.
]


@pytest.mark.parametrize(("owner", "function", "name"), SYNC)
def test_function_has_an_async_variant(owner: Any, function: Any, name: str) -> None:
    variant = getattr(owner, name, None)
    assert variant is not None, f"{name}() is missing."
    assert parameters(variant) == parameters(function)


@pytest.mark.parametrize("path", PROPERTIES)
def test_property_has_an_async_variant(path: str) -> None:
    owner = next(cls for cls in CLASSES if path.startswith(f"{cls.__name__}."))
    assert inspect.iscoroutinefunction(getattr(owner, PROPERTIES[path]))
