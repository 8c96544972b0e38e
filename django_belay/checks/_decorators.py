"""Checks that no decorator wraps a job function. Workers call the function that ``@job`` received."""

import inspect
from collections.abc import Iterator

from django.core import checks

from django_belay.exceptions import ConfigurationError
from django_belay.inputs import InputCodec, ModelInputCodec
from django_belay.jobs import JobFunction, check_not_class_method, find_named_object
from django_belay.registry import JobDefinition


def check_decorators(job: JobDefinition) -> Iterator[checks.CheckMessage]:
    """Report a job whose name in its module was bound, after ``@job`` ran, to code that workers don't run."""
    if type(job.codec) not in (InputCodec, ModelInputCodec):  # It is a task of django.tasks.
        return
    function = job.function
    try:
        check_not_class_method(function)
    except ConfigurationError as error:
        yield checks.Error(str(error), id="belay.E060")
    named = find_named_object(function)
    # A proxy passes isinstance().
    if named is None or named is job.earlier_object or type(named) is JobFunction:
        return
    if inspect.unwrap(function, stop=lambda layer: layer is named) is named:
        return
    yield checks.Error(
        f"{function.__module__}.{function.__qualname__} has a decorator above @job, which workers would skip "
        f"when they run job {job.kind!r}.",
        hint="Put @job first, above the other decorators. If another object has the function's name, rename it.",
        id="belay.E060",
    )
