"""``loaddata`` restores jobs, but never changes a different job that has the same ID."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.db import IntegrityError, connection

from django_belay import job
from django_belay.models import Event, Job, Signal, Step
from django_belay.testing import drain
from tests.app import jobs

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]

MODELS: list[Any] = [Job, Step, Event, Signal]


@job(kind="fixtures.parent")
def parent(ctx: Any) -> None:
    ctx.step("one", int)
    ctx.emit("event")
    ctx.spawn("child", jobs.echo, {"value": 1})


def read_rows() -> list[list[Any]]:
    return [list(model.objects.values()) for model in MODELS]


def start_new_installation() -> None:
    with connection.cursor() as cursor:
        cursor.execute("TRUNCATE belay_jobs, belay_steps, belay_events, belay_signals RESTART IDENTITY")


@pytest.fixture
def dump(tmp_path: Path) -> Callable[..., str]:
    """Return a function that dumps job 1, which has a row of each type, and then empties the database."""
    start_new_installation()
    parent.enqueue().signal("go")
    drain()

    def dump(*arguments: str) -> str:
        file = str(tmp_path / "seed.json")
        call_command("dumpdata", *arguments, output=file)
        start_new_installation()
        return file

    return dump


@pytest.mark.parametrize("labels", ["belay", "belay.event belay.step belay.signal belay.job"])
def test_dump_is_restored_and_can_be_loaded_again(dump: Callable[..., str], labels: str) -> None:
    counts = list(map(len, read_rows()))
    assert all(counts)
    file = dump(*labels.split())
    for _ in range(2):
        call_command("loaddata", file, verbosity=0)
        assert list(map(len, read_rows())) == counts
    assert jobs.echo.enqueue(1).id == 3


@pytest.mark.first_case
@pytest.mark.parametrize(
    "arguments", ["belay", "belay.step", "belay.event", "belay.signal", "belay.job --pks=2"]
)
def test_rows_are_not_loaded_into_a_different_job(dump: Callable[..., str], arguments: str) -> None:
    file = dump(*arguments.split())
    assert parent.enqueue().id == 1
    before = read_rows()
    with pytest.raises(IntegrityError, match="--exclude belay"):
        call_command("loaddata", file, verbosity=0)
    assert read_rows() == before


def test_new_job_does_not_inherit_steps_that_were_loaded_without_their_job(dump: Callable[..., str]) -> None:
    call_command("loaddata", dump("belay.step"), verbosity=0)
    assert jobs.echo.enqueue(1).id > 1


def test_ids_of_deleted_jobs_are_not_reused(dump: Callable[..., str]) -> None:
    file = dump("belay")
    with connection.cursor() as cursor:
        cursor.execute("SELECT setval('belay_jobs_id_seq', 100)")
    call_command("loaddata", file, verbosity=0)
    assert jobs.echo.enqueue(1).id == 101
