"""Annotations may name types that are imported only for type checking, or defined later.

They need no quotes, and ``inspect.signature()`` raises ``NameError`` for them.
"""

import annotationlib
import pkgutil
import sys
from datetime import date
from importlib import import_module
from types import FunctionType, ModuleType

import pytest

import django_belay
from django_belay import Batch
from django_belay.checks import check_belay
from django_belay.engine.logs.failed_arguments import describe_arguments
from django_belay.exceptions import ConfigurationError
from django_belay.registry import registry
from django_belay.testing import assert_enqueued

SOURCE = """
from dataclasses import dataclass
from datetime import date
from typing import TYPE_CHECKING
from django_belay import Chunk, job

if TYPE_CHECKING:
    from reports import Context, Report

@dataclass
class Page:
    period: Period

@job(chunk=Chunk())
def index(ctx: Context, items: list[Page]) -> Report: ...

@job
def summarise(ctx: Context, batch_id: str, periods: list[Period] | None = None) -> Report: ...

@job
def unresolved(report: Report): ...

def upload(report: Report, name: str) -> Report: ...

@dataclass
class Period:
    start: date
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["lazy", "strings"])
def shop(request, monkeypatch):
    module = ModuleType("annotated")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(registry, "_by_kind", {})
    monkeypatch.setattr(registry, "on_register", None)
    exec(request.param + SOURCE, vars(module))
    return module


def test_type_defined_after_the_job(shop):
    stored, period = {"start": "2025-01-06"}, shop.Period(date(2025, 1, 6))
    assert shop.index.definition.codec.decode({"period": stored}) == {"period": period}
    assert shop.summarise.definition.codec.decode({"batch_id": "b", "periods": [stored]})["periods"] == [
        period
    ]


def test_unresolved_argument_type_is_reported(shop):
    with pytest.raises(ConfigurationError, match=r"Parameter 'report'.*Report.*cannot be resolved"):
        shop.unresolved.definition.codec.compile()


def test_arguments_of_a_failed_step_are_described(shop):
    assert describe_arguments((shop.upload, [object(), "a.csv"], {}, ())) == "report=<object>, name='a.csv'"


@pytest.mark.parametrize(
    ("annotation", "is_reported"),
    [
        ("Report", True),
        ("list[Report] | None", True),
        ("Nested", True),
        ("Period", False),
        ("complex", False),
    ],
)
def test_unresolved_return_type_is_reported(shop, annotation, is_reported):
    source = f"@dataclass\nclass Nested:\n    report: Report\n@job\ndef quote() -> {annotation}: ..."
    exec(source, vars(shop))
    messages = [message for message in check_belay(None) if message.id == "belay.W053"]
    # A chunk job has no typed result.
    kinds = ["annotated.summarise", *["annotated.quote"] * is_reported]
    assert sorted(message.hint.split("'")[1] for message in messages) == sorted(kinds)
    assert all("Report" in message.msg and not message.is_serious() for message in messages)


def test_direct_call_without_context_is_explained(shop):
    with pytest.raises(TypeError, match="expects a context from a worker"):
        shop.summarise(batch_id="b")


@pytest.mark.django_db
def test_batch_callback_and_assertion(shop):
    batch = Batch(shop.summarise)
    batch.add(shop.index, period=shop.Period(date(2025, 1, 6)))
    assert_enqueued(shop.summarise, batch_id=batch.enqueue().id, periods=None)


@pytest.mark.merge
def test_own_annotations_can_be_evaluated() -> None:
    """``inspect.signature()`` evaluates them, unless the module imports ``annotations`` from ``__future__``."""
    left_out = ("django_belay._platform.", "django_belay.contrib.celery.beat_")
    names = [found.name for found in pkgutil.walk_packages(django_belay.__path__, "django_belay.")]
    failures = []
    for name in (name for name in names if not name.startswith(left_out)):
        members = list(vars(import_module(name)).values())
        members += [each for cls in members if issubclass(type(cls), type) for each in vars(cls).values()]
        for member in members:
            if issubclass(type(member), FunctionType | type) and member.__module__ == name:
                try:
                    annotationlib.get_annotations(member)
                except (NameError, TypeError) as error:
                    failures.append(f"{name}.{member.__qualname__}: {error}")
    assert failures == []
