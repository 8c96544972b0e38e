"""A decorator above ``@job`` is an error, because workers would skip it."""

import sys
from types import ModuleType

import pytest

from django_belay import checks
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
def test_decorator_above_job(monkeypatch, source, is_reported):
    registry, module = Registry(), ModuleType("books")
    monkeypatch.setattr(checks, "registry", registry)
    monkeypatch.setattr("django_belay.jobs.registry", registry)
    monkeypatch.setitem(sys.modules, "books", module)
    exec(PRELUDE + source, vars(module))
    assert len(list(registry)) == 1
    message = check_settings().get("belay.E060")
    assert (message is not None and message.is_serious() and "books.close" in message.msg) == is_reported
