"""Every way to create a job honours every option, or rejects it with an error.

A cell is a way, an option, the place that sets it (``@job`` or the call), the caller's transaction, and whether a
``TestCase`` surrounds it. Each test plays the cells of one way and transaction. The two rollbacks take turns at the
options, and inside a ``TestCase`` so do the other transactions.
"""

from __future__ import annotations

import ast
import dataclasses
import sys
import threading
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import pytest
from django.utils import translation

import django_belay
from django_belay import client, job, schedules
from django_belay._api.options import DecoratorOptions
from django_belay.registry import JobOptions, registry
from django_belay.testing import override_belay, simulated_time
from tests.integration.api.entry_points import exceptions
from tests.integration.api.entry_points.cell import Cell
from tests.integration.api.entry_points.options import PROBES
from tests.integration.api.entry_points.ways import WAYS
from tests.prerequisites import ROOT

pytestmark = pytest.mark.usefixtures("restore_registry")

#: For a merge, one in this many of a way's options is played, in one transaction.
SAMPLE = 7


@pytest.fixture(autouse=True)
def clock():
    with simulated_time(datetime(2031, 5, 6, tzinfo=UTC)) as clock:
        yield clock


def list_cases():
    cases = []
    for number, (name, way) in enumerate(WAYS.items()):
        ending = way.transactions[number % 2 % len(way.transactions)]  # A rollback would hide the options.
        sample = list_cells(way)[number % SAMPLE :: SAMPLE]
        cases.append(pytest.param(name, ending, sample, id=f"{name}-sample", marks=pytest.mark.django_db))
        for (turn, ending), in_test in product(enumerate(way.transactions, number), (True, False)):
            label = f"{name}-{ending}{'-TestCase' if in_test else ''}"
            marks = [pytest.mark.django_db(transaction=not in_test), pytest.mark.release]
            is_whole = not in_test and "rolled back" not in ending
            cells = list_cells(way) if is_whole else list_cells(way)[turn % 2 :: 2]
            cases.append(pytest.param(name, ending, cells, id=label, marks=marks))
    return cases


def list_cells(way):
    probes = [name for name in PROBES if name not in way.without]
    return [(name, False) for name in probes] + [(name, True) for name in probes if name in way.takes]


def play(way, probe, ending, clock, *, is_in_call):
    """Create a job with one option, and return what has become of the option."""
    clock.set(clock.now().replace(minute=0, second=0) + timedelta(hours=1))
    cell = Cell(clock, ending)
    (cell.overrides if is_in_call else cell.options)[probe.option] = probe.value(cell)
    try:
        way.create(cell)
    except Exception as error:
        if probe.option not in str(error) or cell.list_rows():
            raise
        return "refused"
    else:
        if "rolled back" in ending:
            return "kept" if cell.list_rows() else "discarded"
        return "honoured" if probe.holds(cell) else "ignored"
    finally:
        clear()


def clear():
    for schedule in schedules.list():
        schedules.delete(schedule.name)
    for handle in client.list_jobs(states=["ready", "held", "awaiting", "paused"]):
        handle.cancel()


@pytest.mark.first_case
@pytest.mark.parametrize(("name", "ending", "cells"), list_cases())
def test_option_is_honoured_or_refused(name, ending, cells, clock):
    way, wrong, definitions = WAYS[name], [], dict(registry._by_kind)
    for probe, is_in_call in cells:
        expected = exceptions.predict(way.family, probe, ending, is_in_call=is_in_call)
        try:
            actual = play(way, PROBES[probe], ending, clock, is_in_call=is_in_call)
        except Exception as error:
            actual = repr(error)
        if actual != expected:
            wrong.append(f"{probe} in {'the call' if is_in_call else '@job'}: {actual}, not {expected}")
        registry._by_kind = dict(definitions)
    assert not wrong, "\n".join(wrong)


def test_table_has_every_option():
    options = {field.name for field in dataclasses.fields(JobOptions)} | {*DecoratorOptions.__annotations__}
    assert {probe.option for probe in PROBES.values()} == options


#: A function that calls one of these builds or inserts a job.
CREATORS = {
    "ChildRowBuilder", "JobBuilder", "NewJob", "RowBuilder", "build_foreign_job", "build_job", "enqueue_job",
    "fire_crons", "insert_fork", "insert_jobs", "insert_many", "insert_rows", "make_row_builder", "_builder",
    "client.fork", "schedules.run_now",
}  # fmt: skip
#: The paths that the table need not reach.
OUTSIDE = (
    "storage/",  # These two layers get finished rows.
    "db/",
    "contrib/celery/",  # A Celery task has Celery's options, which tests/celery compares with Celery itself.
    "records/cleanup.py",  # A cleanup job is the end of another job.
    "engine/durable/compensations/scheduling.py",
    "records/succession.py",  # It describes a stored job as a call, only to compare its kind with a holder's.
)


def list_creators():
    """Return the file and the name of each function that calls one of ``CREATORS``."""
    package, found = Path(django_belay.__file__).parent, set()
    for path in package.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if path.relative_to(package).as_posix().startswith(OUTSIDE) or not any(
            name in source for name in CREATORS
        ):
            continue
        for function in ast.walk(ast.parse(source)):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                calls = [ast.unparse(node.func) for node in ast.walk(function) if isinstance(node, ast.Call)]
                # This only derives the key of a row that has been built, and needs django-tenants.
                if function.name != "move_to_schema" and any(
                    {call, call.rpartition(".")[2]} & CREATORS for call in calls
                ):
                    found.add((str(path), function.name))
    return found


@pytest.mark.django_db
def test_table_reaches_every_function_that_creates_jobs(clock):
    creators, reached = list_creators(), set()

    def note(frame, event, _):
        reached.add((frame.f_code.co_filename, frame.f_code.co_name))

    before = sys.gettrace(), threading.gettrace()
    sys.settrace(note)
    threading.settrace(note)
    try:
        for way in WAYS.values():
            play(way, PROBES["priority"], "none", clock, is_in_call=False)
    finally:
        sys.settrace(before[0])
        threading.settrace(before[1])
    assert len(creators) > 20
    assert sorted(creators - reached) == []


def test_exceptions_are_in_the_reference():
    reference = " ".join((ROOT / "docs/reference/job-rules.md").read_text(encoding="utf-8").split())
    sentences = [one.reference for one in exceptions.EXCEPTIONS]
    sentences.append(exceptions.RUN_NOW)
    assert [sentence for sentence in sentences if sentence not in reference] == []


def capture_language():
    return {"language": translation.get_language()}


@pytest.mark.django_db
def test_run_now_takes_the_meta_and_locale_of_its_caller():
    function = job(kind="entry.report")(lambda: None)
    with override_belay(META=[f"{__name__}.capture_language"], CARRY_LOCALE=True):
        schedules.put("report", "@yearly", function, timezone="UTC")
        with translation.override("de"):
            meta = schedules.run_now("report").job.meta
    assert (meta["language"], meta["$locale"][0]) == ("de", "de")
