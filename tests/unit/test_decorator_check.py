"""A decorator above ``@job`` is an error, because workers would skip it. So is ``@job`` on a method."""

import sys
from datetime import UTC, datetime
from types import ModuleType

import pytest

from django_belay import checks
from django_belay.exceptions import ConfigurationError
from django_belay.registry import Registry
from tests.unit.checks_helpers import check_settings

PRELUDE = """
from django.db.transaction import atomic
from django.utils.functional import SimpleLazyObject
from django_belay import job

def without_wraps(function):
    return lambda: function()

def proxy(function):
    return SimpleLazyObject(lambda: function)

def register(function):
    return function

def background(function):
    function.delay = job(function).enqueue
    return function

def background_in_block(function):
    function.delay = job(atomic(function)).enqueue
    return function
"""


@pytest.fixture
def registry(monkeypatch):
    registry = Registry()
    monkeypatch.setattr(checks, "registry", registry)
    monkeypatch.setattr("django_belay.jobs.registry", registry)
    return registry


@pytest.fixture
def module(monkeypatch, registry):
    monkeypatch.setitem(sys.modules, "books", ModuleType("books"))
    return sys.modules["books"]


@pytest.mark.parametrize(
    ("source", "is_reported"),
    [
        ("@atomic\n@job\ndef close(): ...", True),
        ("@without_wraps\n@job(queue='default')\ndef close(): ...", True),
        ("@proxy\n@job\ndef close(): ...", True),
        ("def close(): ...\nclose = atomic(job(close))", True),
        ("def close(): ...\nrun, close = close, proxy(close)\nlater = job(run)", False),
        ("@atomic\n@background\ndef close(): ...", True),
        ("@background\ndef close(): ...", False),
        ("@background\n@atomic\ndef close(): ...", False),
        ("@background_in_block\ndef close(): ...", False),
        ("@job\n@atomic\ndef close(): ...", False),
        ("@register\n@job\ndef close(): ...", False),
        ("def close(): ...\nlater = job(close)", False),
        ("def close(): ...\nlater = job(atomic(close))", False),
        ("@job\ndef close(): ...\nclose = close.using(priority=1)", False),
        ("@job\ndef close(): ...\nin_block = atomic(close)", False),
        ("class Books:\n  @staticmethod\n  @job\n  def close(): ...", False),
    ],
)
def test_decorator_above_job(registry, module, source, is_reported):
    exec(PRELUDE + source, vars(module))
    assert len(list(registry)) == 1
    message = check_settings().get("belay.E060")
    assert (message is not None and message.is_serious() and "books.close" in message.msg) == is_reported


@pytest.mark.parametrize(
    "decorators", ["@job", "@job(queue='default')", "@job\n  @atomic", "@job\n  @classmethod"]
)
def test_method_is_refused(module, decorators):
    with pytest.raises(ConfigurationError, match=r"books\.Books\.close: a method .* cannot be a job"):
        exec(f"{PRELUDE}class Books:\n  {decorators}\n  def close(this, year, month=1): ...", vars(module))


@pytest.mark.parametrize("parameters", ["year: int", "ctx, year", "*, year", "year: int, month=1"])
def test_function_whose_first_argument_is_no_instance_can_be_in_a_class(module, parameters):
    exec(f"{PRELUDE}class Books:\n  @job\n  def close({parameters}): ...", vars(module))
    assert module.Books.close._builder(datetime.now(UTC)).make([], {"year": 2027}).input["year"] == 2027


@pytest.mark.parametrize(
    "parameters", ["this, year: int", "this, ctx", "this: Any", "this: object", "this: Books"]
)
def test_method_is_refused_whatever_its_annotations(module, parameters):
    source = f"from typing import Any\nclass Books:\n  @job\n  def close({parameters}): ...\n"
    with pytest.raises(ConfigurationError, match=r"cannot be a job|'this'"):
        exec(f"{PRELUDE}{source}Books().close.definition.codec.encode([2027])", vars(module))


def test_class_method_is_reported_and_cannot_be_enqueued(module):
    exec(PRELUDE + "class Books:\n  @classmethod\n  @job\n  def close(cls, year=2026): ...", vars(module))
    assert "class method cannot be a job" in check_settings()["belay.E060"].msg
    for function in (module.Books.close, module.Books().close.using(priority=1)):
        with pytest.raises(ConfigurationError, match="class method cannot be a job"):
            function.enqueue(2027)


@pytest.mark.parametrize(
    "source",
    [
        "class Books:\n  @staticmethod\n  @job\n  def close(cls): ...",
        "class Books:\n  @job\n  @staticmethod\n  def close(cls): ...",
        "class Books:\n  @job\n  @staticmethod\n  async def close(cls): ...",
        "@job\ndef close(cls): ...\nclass Books:\n  close = close",
        "class Books:\n  @classmethod\n  def run(_, cls): ...\nBooks.close = job(Books.run)",
    ],
)
def test_job_that_gets_no_instance_or_class_can_be_in_a_class(module, source):
    exec(PRELUDE + source, vars(module))
    assert "belay.E060" not in check_settings()
    close = module.Books().close
    assert close._builder(datetime.now(UTC)).make(["7b"], {}).input == {"cls": "7b"}
    assert close.definition.is_async == ("async" in source)
