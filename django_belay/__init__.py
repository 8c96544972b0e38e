"""Durable background jobs for Django.

Importing this package touches neither models nor the database.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from django_belay._version import __version__
from django_belay.contract.money import Budget, Cost
from django_belay.registry import Chunk, Debounce, Isolation, Serial, Shared, Unique

if sys.version_info >= (3, 15) and sys.get_lazy_imports() == "all":  # Then the imports above are lazy too.
    from django_belay._compat import lazy_imports as _lazy_imports

    _lazy_imports.keep_own_imports_eager()

if TYPE_CHECKING:
    from django_belay.batches import Batch
    from django_belay.client import (
        JobHandle,
        aenqueue_job,
        alist_jobs,
        areplay,
        astats,
        enqueue_job,
        list_jobs,
        replay,
        stats,
    )
    from django_belay.client import aget as aget_job
    from django_belay.client import get as get_job
    from django_belay.deferred import Deferred
    from django_belay.engine.contexts.async_context import AsyncJobContext
    from django_belay.engine.contexts.chunk_context import ChunkContext
    from django_belay.engine.contexts.compensation import Compensation
    from django_belay.engine.contexts.message import Message
    from django_belay.engine.contexts.sync_context import JobContext
    from django_belay.jobs import JobFunction, job
    from django_belay.steps import (
        apatched,
        current_async_context,
        current_context,
        current_step,
        next_call_was,
        patched,
        step,
    )
    from django_belay.workflows import Workflow

__all__ = [
    "AsyncJobContext",
    "Batch",
    "Budget",
    "Chunk",
    "ChunkContext",
    "Compensation",
    "Cost",
    "Debounce",
    "Deferred",
    "Isolation",
    "JobContext",
    "JobFunction",
    "JobHandle",
    "Message",
    "Serial",
    "Shared",
    "Unique",
    "Workflow",
    "__version__",
    "aenqueue_job",
    "aget_job",
    "alist_jobs",
    "apatched",
    "areplay",
    "astats",
    "current_async_context",
    "current_context",
    "current_step",
    "enqueue_job",
    "get_job",
    "job",
    "list_jobs",
    "next_call_was",
    "patched",
    "replay",
    "stats",
    "step",
]

# Imported on first use, so that importing the version or an exception does not load a database driver.
# The remaining names in __all__ come from the client.
_LAZY = {
    "batches": ["Batch"],
    "deferred": ["Deferred"],
    "engine.contexts.compensation": ["Compensation"],
    "engine.contexts.async_context": ["AsyncJobContext"],
    "engine.contexts.chunk_context": ["ChunkContext"],
    "engine.contexts.sync_context": ["JobContext"],
    "engine.contexts.message": ["Message"],
    "jobs": ["JobFunction", "job"],
    "steps": [
        "apatched",
        "current_async_context",
        "current_context",
        "current_step",
        "next_call_was",
        "patched",
        "step",
    ],
    "workflows": ["Workflow"],
}
# These modules are attributes of the package without an import of their own.
_MODULES = ("approvals", "bulk", "failures", "problems", "queues", "rates", "schedules", "workflows")
_RENAMED = {"aget_job": "aget", "get_job": "get"}


def __getattr__(name: str) -> Any:
    if name not in __all__ and name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    if name in _MODULES:
        return import_module(f"{__name__}.{name}")
    module = next((module for module, names in _LAZY.items() if name in names), "client")
    return getattr(import_module(f"{__name__}.{module}"), _RENAMED.get(name, name))


def __dir__() -> list[str]:
    return sorted(__all__)
