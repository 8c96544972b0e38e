"""A row names a kind, and nothing else: whatever it says, only registered code runs and nothing is imported."""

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
from tests.integration.poison import execute, plant_job, plant_step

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
    "tests.app.jobs.echo",  # the path of a job whose kind is another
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


def in_rows(names: list[str]) -> list[str]:
    return [name for name in names if "\0" not in name]  # PostgreSQL takes no such text


@pytest.fixture
def strangers() -> list[int]:
    """A job of each name, alone, as a child, as a member of a workflow, with a call in everything else it may say."""
    parent = plant_job(state="awaiting", await_scope="", await_name="$children")
    call = '{"value": 1, "__class__": "os.system", "py/object": "os.system", "on_failure": "os.system"}'
    return [
        plant_job(kind=name, input=call, meta=call, **columns)
        for name in in_rows(NAMES)
        for columns in ({}, {"parent_id": parent}, {"workflow_id": "w", "wf_name": name}, {"max_attempts": 1})
    ]


def test_a_job_of_no_registered_kind_never_runs(strangers: list[int]) -> None:
    good = jobs.echo.enqueue("good")
    drain()
    assert good.result(timeout=0) == "good"
    assert set(Job.objects.filter(pk__in=strangers).values_list("state", "attempt", "result")) == {
        ("ready", 0, None)
    }


@pytest.mark.parametrize("name", NAMES)
def test_no_call_takes_a_name_for_code(name: str) -> None:
    with pytest.raises(BelayError):
        client.enqueue_job(name, {}, foreign=False)


def test_a_schedule_runs_no_other_code(belay_clock: SimClock) -> None:
    for number, name in enumerate(in_rows(NAMES)):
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


def test_a_journaled_step_makes_no_object() -> None:
    """What pickles, YAML tags and Erlang's terms of functions and processes would be."""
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
        job_id = plant_step("fetch", value, kind="belay_testapp.steps_once")
        drain()
        row = Job.objects.get(pk=job_id)
        assert row.state in ("succeeded", "failed")
        assert row.decoded_result in (None, {"py/reduce": ["os.system"]})


def test_the_error_of_a_task_imports_nothing() -> None:
    """``exception_class`` is a name in the row's errors."""
    from django_belay.tasks_backend._result import build_task_error

    for path in (f"{MODULE}.Reached", MODULE, "os.system", "sys.modules", "", ".", "no.such.Thing"):
        with pytest.raises(ValueError, match="no exception"):
            _ = build_task_error(path, "").exception_class
    assert build_task_error("ValueError", "").exception_class is ValueError
    assert build_task_error("django_belay.exceptions.UnknownKind", "").exception_class is UnknownKind
