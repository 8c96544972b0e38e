"""Checks that no decorator wraps a job function. Workers call the function that ``@job`` received."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator

from django.core import checks

from django_belay.inputs import InputCodec, ModelInputCodec
from django_belay.jobs import JobFunction
from django_belay.registry import JobDefinition


def check_decorators(job: JobDefinition) -> Iterator[checks.CheckMessage]:
    """Report a job whose name in its module refers to neither a job function nor the plain function."""
    if type(job.codec) not in (InputCodec, ModelInputCodec):  # It is a task of django.tasks.
        return
    function = job.function
    module = sys.modules.get(function.__module__)
    named = getattr(module, function.__qualname__, function)
    # A proxy passes isinstance(). With job(decorator(plain)), the name refers to a function inside the job's.
    if type(named) is JobFunction or inspect.unwrap(function, stop=lambda inner: inner is named) is named:
        return
    yield checks.Error(
        f"{function.__module__}.{function.__qualname__} has a decorator above @job, which workers would skip "
        f"when they run job {job.kind!r}.",
        hint="Put @job first, above the other decorators. If another object has the function's name, rename it.",
        id="belay.E060",
    )
