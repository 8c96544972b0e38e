"""Documentation tools, validators and dependency injectors can resolve every annotation of the public API."""

import inspect
from pkgutil import resolve_name
from typing import get_overloads, get_type_hints

import pytest

from django_belay import JobContext, JobFunction, current_context
from tests.compat.surface import RETURNED, describe, describe_integrations

pytestmark = pytest.mark.quick


def iter_annotated(value):
    """Yield a function with its overloads, or a class with the methods that it has from this package."""
    if inspect.isclass(value):
        yield value
        for base in value.__mro__:
            if base.__module__.startswith("django_belay"):
                for name, member in vars(base).items():
                    if not inspect.isclass(member) and (name.endswith("__") or not name.startswith("_")):
                        yield from iter_annotated(member)
        return
    for attribute in ("fget", "__func__", "func"):  # Properties, class methods and cached properties.
        value = getattr(value, attribute, value)
    if inspect.isfunction(value):
        yield from (value, *get_overloads(value))


@pytest.mark.parametrize("describe", [describe, pytest.param(describe_integrations, marks=pytest.mark.merge)])
def test_every_annotation_can_be_resolved(describe):
    paths = [key.split()[0] for key in describe() if key.startswith("django_belay") and ":" in key]
    paths += [f"django_belay.{path}" for path in RETURNED]
    objects = dict.fromkeys(one for path in paths for one in iter_annotated(resolve_name(path)))
    failures = []
    for one in objects:
        try:
            get_type_hints(one)
        except Exception as error:
            failures.append(f"{one.__module__}.{one.__qualname__}: {error!r}")
    assert len(objects) > len(paths) / 2
    assert failures == []


def test_annotations_resolve_to_the_public_classes():
    assert get_type_hints(current_context) == {"return": JobContext}
    assert get_type_hints(JobContext.call)["job"].__origin__ is JobFunction
