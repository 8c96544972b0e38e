"""Stored data can only select a registered kind. It never causes an import or runs other code."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from django_belay import client, schedules
from django_belay.db import storage_for_client
from django_belay.exceptions import BelayError, UnknownKind
from django_belay.models import Job
from django_belay.testing import drain
from django_belay.testing.clock import SimClock
from tests.app import jobs
from tests.integration.poison import execute, insert_job, insert_job_with_step

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]

MODULE = "tests.app.not_imported"
NAMES = [
    f"{MODULE}.run",
    f"{MODULE}:run",
    MODULE,
    "os.system",
    "builtins.eval",
    "eval",
    "__import__",
    "__class__",
    "__init__.__globals__",
    "django_belay.registry.registry",
    "tests.app.jobs.echo",  # a registered job's import path, which is not its kind
    "belay_testapp.echo.function",
    "belay_testapp.echo\0",
    " belay_testapp.echo",
    "BELAY_TESTAPP.ECHO",
    "flush",  # a management command
    "Elixir.System.cmd",
]


@pytest.fixture(autouse=True)
def _nothing_is_imported() -> Iterator[None]:
    before = set(sys.modules)
    assert MODULE not in before
    yield
    assert MODULE not in sys.modules


def storable(names: list[str]) -> list[str]:
    return [name for name in names if "\0" not in name]  # PostgreSQL text cannot contain NUL.


@pytest.fixture
def unregistered() -> list[int]:
    """Jobs of each name, also as child jobs and workflow members, with code paths in their input and meta."""
    parent = insert_job(state="awaiting", await_scope="", await_name="$children")
    call = '{"value": 1, "__class__": "os.system", "py/object": "os.system", "on_failure": "os.system"}'
    return [
        insert_job(kind=name, input=call, meta=call, **columns)
        for name in storable(NAMES)
        for columns in ({}, {"parent_id": parent}, {"workflow_id": "w", "wf_name": name}, {"max_attempts": 1})
    ]


@pytest.mark.usefixtures("belay_clock")  # In real time, snoozed jobs could become due again during drain().
def test_unregistered_kind_never_runs(unregistered: list[int]) -> None:
    good = jobs.echo.enqueue("good")
    drain()
    assert good.result(timeout=0) == "good"
    assert set(Job.objects.filter(pk__in=unregistered).values_list("state", "attempt", "result")) == {
        ("ready", 0, None)
    }


@pytest.mark.parametrize("name", NAMES)
def test_enqueue_rejects_unregistered_kinds(name: str) -> None:
    with pytest.raises(BelayError):
        client.enqueue_job(name, {}, foreign=False)


def test_schedule_of_an_unregistered_kind_runs_nothing(belay_clock: SimClock) -> None:
    for number, name in enumerate(storable(NAMES)):
        execute(
            "INSERT INTO belay_crons (name, expression, worker, input, opts) VALUES (%s, '* * * * *', %s, '{}', %s)",
            f"c{number}", name, '{"on_failure": "os.system", "backoff": "os.system", "meta": {"x": 1}}',
        )  # fmt: skip
    scheduler = schedules.make_scheduler(storage_for_client().storage)
    scheduler.tick()
    belay_clock.advance(timedelta(minutes=2))
    scheduler.tick()
    drain()
    assert not Job.objects.exclude(attempt=0).exists()


def test_recorded_step_is_not_deserialized_into_an_object() -> None:
    """Covers pickles, YAML tags, and Erlang function and process terms."""
    import pickle

    class Evil:
        def __reduce__(self) -> Any:
            return __import__, (MODULE,)

    fun = b"\x83q" + b"d\x00\x02os" + b"d\x00\x06system" + b"a\x01"
    pid = b"\x83Xd\x00\x02os" + bytes(12)
    for value in (
        pickle.dumps(Evil()), b"\x83m\xff\xff\xff\xff", b"\x83n\xff\x00", b"\x83l\xff\xff\xff\xffj", fun, pid,
        b"\x83P\xff\xff\xff\xffx", b"!!python/object/apply:os.system [id]", b'{"py/reduce": ["os.system"]}',
    ):  # fmt: skip
        job_id = insert_job_with_step("fetch", value, kind="belay_testapp.steps_once")
        drain()
        row = Job.objects.get(pk=job_id)
        assert row.state in ("succeeded", "failed")
        assert row.decoded_result in (None, {"py/reduce": ["os.system"]})


def test_task_error_class_is_not_imported() -> None:
    """``exception_class`` resolves a path that comes from the job's stored errors."""
    from django_belay.tasks_backend._result import build_task_error

    for path in (f"{MODULE}.Reached", MODULE, "os.system", "sys.modules", "", ".", "no.such.Thing"):
        assert build_task_error(path, "", [path]).exception_class.__bases__ == (Exception,)
    assert build_task_error("ValueError", "").exception_class is ValueError
    assert build_task_error("django_belay.exceptions.UnknownKind", "").exception_class is UnknownKind
