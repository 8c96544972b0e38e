"""A stored traceback keeps the project's frames and the messages within its size limit."""

import re
import traceback
from datetime import UTC, datetime

import pytest
from django.template import Context, Engine

from django_belay.contract.error_entry import TRACEBACK_BYTES, error_entry, storable_entry

PROJECT = "/srv/shop/jobs.py"
INSTALLED_PROJECT = "/venv/site-packages/shop/jobs.py"


def call_through(file, *names, then):
    """Return a function that calls ``then`` through functions with these names, defined in ``file``."""
    for name in reversed(names):
        namespace = {"then": then}
        exec(compile(f"def {name}(): then()", file, "exec"), namespace)
        then = namespace[name]
    return then


def in_library(then):
    return call_through("/venv/site-packages/orm/query.py", *(f"query_{n}" for n in range(100)), then=then)


def raising(error):
    def origin():
        raise error

    return origin


def catch(function):
    with pytest.raises(Exception) as raised:  # noqa: PT011
        function()
    return raised.value


def store(error):
    entry = error_entry(error, attempt=1, at=datetime(2030, 1, 1, tzinfo=UTC))
    text = entry["traceback"]
    assert len(text.encode()) <= TRACEBACK_BYTES
    assert storable_entry(entry)["traceback"] == text
    return text


def functions(text):
    return set(re.findall(r", in (\w+)\n", text))


def test_short_traceback_is_complete():
    error = catch(raising(ValueError("no")))
    assert store(error) == "".join(traceback.format_exception(error))


@pytest.mark.parametrize("file", [PROJECT, INSTALLED_PROJECT])
def test_frames_above_and_between_those_of_a_library(file):
    receiver = call_through(file, "receiver", then=in_library(raising(ValueError("no"))))
    text = store(catch(call_through(file, "job", "helper", "step", then=in_library(receiver))))
    assert {"job", "helper", "step", "receiver", "origin"} <= functions(text)
    assert re.search(r"\n  \[\d+ lines omitted\]\n", text)
    assert text.startswith("Traceback (most recent call last):\n")
    assert text.endswith("ValueError: no\n")


def test_template_error():
    template = Engine().from_string("{% if 1 %}" * 20 + "{{ total }}" + "{% endif %}" * 20)
    context = Context({"total": raising(ZeroDivisionError("no"))})
    text = store(catch(call_through(PROJECT, "job", then=lambda: template.render(context))))
    assert {"job", "render", "origin"} <= functions(text)


@pytest.mark.parametrize("length", [2, 50])
def test_chain_keeps_its_first_and_last_exceptions(length):
    error = None
    for number in range(length):
        cause, fail = error, in_library(raising(ValueError(f"error {number} " + "é" * 5000)))
        error = catch(call_through(PROJECT, f"job_{number}", then=fail))
        error.__cause__ = cause
    text = store(error)
    assert f"job_{length - 1}" in functions(text)
    assert "ValueError: error 0 é" in text
    assert f"ValueError: error {length - 1} é" in text


def test_exception_group():
    members = [catch(call_through(PROJECT, name, then=in_library(raising(OSError(name))))) for name in "ab"]
    text = store(catch(call_through(PROJECT, "job", then=raising(ExceptionGroup("several", members)))))
    assert {"job", "a", "b"} <= functions(text)
    assert all(f"OSError: {name}\n" in text for name in "ab")


def test_deep_stack_of_the_project_keeps_both_ends():
    names = [f"level_{number}" for number in range(300)]
    text = store(catch(call_through(PROJECT, *names, then=raising(ValueError("no")))))
    assert {*names[:5], *names[-5:]} <= functions(text)


def test_secret_that_spans_the_omitted_middle_of_a_message_is_masked():
    error = ValueError("x" * 600)
    error.add_note("-----BEGIN PRIVATE KEY-----\n" + "hunter2\n" * 400)
    assert "hunter2" not in store(catch(in_library(raising(error))))


def test_long_message_gets_the_bytes_that_the_frames_leave():
    output = "".join(f"line {number}\n" for number in range(1000))
    text = store(catch(call_through(PROJECT, "job", then=raising(ValueError(output)))))
    assert "job" in functions(text)
    assert "ValueError: line 0\n" in text
    assert output[-2500:] in text


def test_message_that_masking_shortens_is_not_repeated():
    error = ValueError("a " * 230 + f"password='{'x' * 6000}'")
    assert store(catch(raising(error))).count("password=") == 1


def test_project_that_hides_tracebacks_still_stores_them(monkeypatch):
    error = catch(raising(ValueError("no")))
    with monkeypatch.context() as patch:
        patch.setattr("sys.tracebacklimit", 0, raising=False)
        text = store(error)
    assert "origin" in functions(text)
