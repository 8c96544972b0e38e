"""Statements run without PostgreSQL's JIT compiler, and the caller's setting stays as it was."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from itertools import count
from typing import Any

import psycopg
import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_belay import db, job
from django_belay.db import jit, postgres
from django_belay.exceptions import StorageError, Timeout
from django_belay.models import Job
from django_belay.testing import drain
from tests.app import jobs

pytestmark = [pytest.mark.postgres, pytest.mark.django_db(transaction=True)]

# The name is that of a real statement, which isn't among LOW_ESTIMATES.
NAME = "find_predecessor"
PROBE = "SELECT current_setting('jit'), 1 / %(divisor)s::int, (SELECT 1 FROM belay_jobs WHERE false)"
# The driver doesn't wait for an answer that has already arrived.
SLOW_PROBE = f"{PROBE}, pg_sleep(0.05)"


def read_setting() -> str:
    return str(connection.connection.execute("SHOW jit").fetchone()[0])


def prepend(execute: Any, sql: str, *args: Any) -> Any:
    """Prepend a statement, as django-pgtrigger does."""
    if "SAVEPOINT" in sql:
        return execute(sql, *args)
    result = execute(f"SELECT 1; {sql}", *args)
    result.nextset()
    return result


@pytest.fixture(autouse=True)
def jit_on() -> Iterator[None]:
    connection.ensure_connection()
    connection.connection.execute("SET jit = on")
    yield
    connection.connection.execute("RESET jit")


@pytest.fixture(params=["prepared", "unprepared", "wrapped"])
def session(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[postgres.DjangoSession]:
    statement = postgres.statement
    monkeypatch.setattr(postgres, "statement", lambda name: PROBE if name == NAME else statement(name))
    monkeypatch.setattr(postgres, "_positional", postgres._positional.__wrapped__)
    with connection.execute_wrapper(prepend) if request.param == "wrapped" else nullcontext():
        yield postgres.DjangoSession("default", prepare=request.param == "prepared")


@pytest.mark.parametrize("is_joined", [False, True])
def test_statement_runs_without_the_compiler(session: postgres.DjangoSession, is_joined: bool) -> None:
    with transaction.atomic() if is_joined else nullcontext():
        for _ in range(4):  # It is prepared the third time.
            assert session.run(NAME, {"divisor": 1})[0][0] == "off"
            assert read_setting() == "on"
        assert session.run_together([NAME], {"divisor": 1})[0][0][0] == "off"
        assert read_setting() == "on"
    assert read_setting() == "on"


def test_callers_local_setting_is_kept(session: postgres.DjangoSession) -> None:
    with transaction.atomic():
        connection.connection.execute("SET LOCAL jit = off")
        session.run(NAME, {"divisor": 1})
        assert read_setting() == "off"
    assert read_setting() == "on"


@pytest.mark.first_case
@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("divisor", [0, object()], ids=["server", "driver"])
def test_failure_leaves_the_connection_as_it_was(
    session: postgres.DjangoSession, is_joined: bool, divisor: object, caplog: pytest.LogCaptureFixture
) -> None:
    block = transaction.atomic if is_joined else nullcontext
    with block():
        for _ in range(4):
            with pytest.raises(StorageError, match=r"division by zero|cannot adapt"), block():
                session.run(NAME, {"divisor": divisor})
            assert read_setting() == "on"
        assert session.run(NAME, {"divisor": 1})[0][0] == "off"
    assert connection.connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
    assert caplog.records == []


def test_setting_is_not_counted_as_a_query(session: postgres.DjangoSession) -> None:
    with CaptureQueriesContext(connection) as queries:
        session.run(NAME, {"divisor": 1})
    assert len(queries) == 1


def test_plain_enqueue_changes_no_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(postgres, "without_jit")
    jobs.echo.enqueue(1)


def test_queryset_runs_without_the_compiler() -> None:
    jobs.echo.enqueue(1)
    settings = Job.objects.extra(select={"jit": "current_setting('jit')"}).values_list("jit", flat=True)
    with db.without_jit(), db.without_jit():
        assert [*settings.all(), *settings.iterator()] == ["off", "off"]
    assert settings.get() == "on"


@job(kind="jit.reports_setting")
def reports_setting() -> None:
    raise LookupError(read_setting())


def test_drain_turns_the_compiler_off_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(jit, "temporary_execute_wrapper")
    with transaction.atomic():
        jobs.echo.enqueue(1)
        assert drain().counts == {"succeeded": 1}
        assert read_setting() == "on"
        reports_setting.enqueue()
        with pytest.raises(LookupError, match="off"):
            drain(raise_failures=True)
        assert read_setting() == "on"


def test_wrapper_that_is_installed_in_the_block_stays():
    def own(execute, *args):
        return execute(*args)

    with db.without_jit():
        connection.execute_wrappers.append(own)  # As a receiver of connection_created does.
    try:
        assert connection.execute_wrappers == [own]
    finally:
        connection.execute_wrappers.clear()


def interrupt_wait(monkeypatch: pytest.MonkeyPatch, number: int, kind: type[BaseException]) -> None:
    """Raise an exception when the driver begins to wait for the server, as a job's timeout does."""
    raw, numbers = connection.connection, count()

    def wait(operation: Any, *args: Any, **kwargs: Any) -> Any:
        def run() -> Any:
            try:
                state = next(operation)
                while next(numbers) != number:
                    state = operation.send((yield state))
            except StopIteration as stop:
                return stop.value
            raise kind

        return type(raw).wait(raw, run(), *args, **kwargs)

    monkeypatch.setattr(raw, "wait", wait, raising=False)


@pytest.mark.first_case
@pytest.mark.parametrize("kind", [Timeout, TimeoutError])
@pytest.mark.parametrize("is_together", [False, True])
def test_interrupt_leaves_the_connection_usable(
    session: postgres.DjangoSession,
    monkeypatch: pytest.MonkeyPatch,
    is_together: bool,
    kind: type[BaseException],
) -> None:
    monkeypatch.setattr(postgres, "statement", lambda name: SLOW_PROBE)

    def run() -> Any:
        if is_together and session._can_pipeline():
            return session.run_together([NAME], {"divisor": 1})[0]
        return session.run(NAME, {"divisor": 1})

    raw = connection.connection
    run()
    for number in count():
        with pytest.MonkeyPatch.context() as patch:
            interrupt_wait(patch, number, kind)
            try:
                run()
            except kind:
                pass
            else:
                break
        assert raw.info.pipeline_status == psycopg.pq.PipelineStatus.OFF
        assert raw.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        assert read_setting() == "on"
        assert run()[0][0] == "off"
    assert number > 0
