"""``BelayBackend``, the backend for django.tasks."""

from __future__ import annotations

import logging
import pickle
import pkgutil
import smtplib
import sys
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock
from uuid import UUID

import django
import pytest
from asgiref.sync import async_to_sync
from django.apps.registry import Apps
from django.db import connection, transaction
from django.test import override_settings
from django.utils import timezone, translation

pytest.importorskip("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")

from django_belay import client, current_context, replay, step, tasks_backend
from django_belay.apps import _has_tasks
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.error_entry import error_entry
from django_belay.contract.legacy import STORED_CLASS_PATHS
from django_belay.contract.money import Budget
from django_belay.contract.outcome import Cancelled
from django_belay.exceptions import (
    BudgetExceeded,
    InvalidInput,
    JobCancelled,
    JobFailed,
    LeaseLost,
    PayloadTooLarge,
    StepMismatch,
)
from django_belay.jobs import job
from django_belay.registry import registry
from django_belay.tasks_backend import BelayBackend, BelayTask, UnstorableResult
from django_belay.tasks_backend._compat import (
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    TaskResultStatus,
    task_backends,
    task_enqueued,
    task_finished,
    task_started,
)
from django_belay.tasks_backend._result import build_task_result
from django_belay.testing import (
    SimClock,
    assert_enqueued,
    assert_not_enqueued,
    drain,
    override_belay,
    run_inline,
)
from tests.app import jobs, tasks
from tests.integration import manual_worker
from tests.integration.api.tasks_backend_helpers import BACKEND, takes_extras
from tests.integration.lookups import is_close_to
from tests.project_kind import project_time

if django.VERSION >= (6, 0):
    from django.tasks import task
    from django.tasks.exceptions import TaskResultMismatch
else:
    from django_tasks import task
    from django_tasks.exceptions import TaskResultMismatch

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)


def function(value: Any = None) -> Any:
    """Return the value. Tests apply @task to this function with various options."""
    return value


def replacement(value: Any = None) -> Any:
    """Simulate a new version of ``function()``."""
    return "new code"


def other_function(context: Any) -> None:
    pass


@pytest.fixture
def no_retries() -> Iterator[None]:
    with override_belay(MAX_ATTEMPTS=1):
        yield


@pytest.fixture
def sent() -> Iterator[list[tuple[str, type, TaskResult, TaskResultStatus]]]:
    """Record each task signal as (name, sender, result, status when sent)."""
    received: list[tuple[str, type, TaskResult, TaskResultStatus]] = []
    receivers = []
    for name, signal in (("enqueued", task_enqueued), ("started", task_started), ("finished", task_finished)):

        def receiver(sender: type, task_result: Any, name: str = name, **_: Any) -> None:
            received.append((name, sender, task_result, task_result.status))

        signal.connect(receiver)
        receivers.append((signal, receiver))
    yield received
    for signal, receiver in receivers:
        signal.disconnect(receiver)


def run(task_object: Any, *args: Any, **kwargs: Any) -> Any:
    """Enqueue and run a task, and return its refreshed result."""
    result = task_object.enqueue(*args, **kwargs)
    drain()
    result.refresh()
    return result


def test_backend_features() -> None:
    backend = task_backends["default"]
    assert type(backend) is BelayBackend
    assert backend.supports_defer
    assert backend.supports_async_task
    assert backend.supports_get_result
    assert backend.supports_priority
    assert backend.task_class is BelayTask


def test_tasks_are_autodiscovered() -> None:
    assert "tests.app.tasks.noop" in registry
    assert isinstance(tasks.noop, BelayTask)
    assert tasks.noop.module_path == "tests.app.tasks.noop"


class CustomBackend(BelayBackend):
    pass


class Unrelated:
    pass


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (BACKEND, True),
        (f"{__name__}.CustomBackend", True),
        (f"{__name__}.Unrelated", False),
        ("nowhere.to.be.Found", False),
        ("django.tasks.backends.dummy.DummyBackend", False),
    ],
)
def test_autodiscovery_requires_belay_backend(path: str, expected: bool) -> None:
    with override_settings(TASKS={"default": {"BACKEND": path}}):
        assert _has_tasks() is expected


def test_no_autodiscovery_without_backends() -> None:
    with override_settings(TASKS={}):
        assert not _has_tasks()


def test_call() -> None:
    assert tasks.echo.call(1, twice=True) == [1, 1]
    assert tasks.echo_async.call(2) == 2
    assert async_to_sync(tasks.echo.acall)(3) == 3


@pytest.mark.parametrize("task_object", [tasks.noop, tasks.echo_async], ids=["sync", "async"])
def test_enqueue_returns_ready_result(task_object: Any) -> None:
    result = task_object.enqueue(1)
    assert result.status == TaskResultStatus.READY
    assert not result.is_finished
    assert (result.started_at, result.last_attempted_at, result.finished_at) == (None, None, None)
    assert timezone.now() - result.enqueued_at < timedelta(minutes=1)
    assert (result.task, result.args, result.kwargs, result.backend) == (task_object, [1], {}, "default")
    assert (result.errors, result.worker_ids, result.attempts) == ([], [], 0)
    assert isinstance(result.id, str)
    with pytest.raises(ValueError, match="not finished"):
        _ = result.return_value


def test_get_result_matches_enqueued_result() -> None:
    result = tasks.noop.using(priority=9, queue_name="mail").enqueue(1, (2,), key={"deep": b"bytes"})
    fetched = tasks.noop.get_result(result.id)
    assert is_close_to(fetched.enqueued_at, result.enqueued_at)
    assert replace(fetched, enqueued_at=result.enqueued_at) == result
    assert result.args == [1, [2]]
    assert result.kwargs == {"key": {"deep": "bytes"}}


def test_attempt_count_is_capped() -> None:
    """A result has one worker ID per attempt, so an uncapped count could exhaust memory."""
    row = client.get(int(tasks.noop.enqueue().id)).job
    result = build_task_result(replace(row, attempt=2**31 - 1), tasks.noop)
    assert result.attempts == 10_000


def test_async_variants() -> None:
    async def main() -> Any:
        result = await tasks.noop.aenqueue("x")
        await result.arefresh()
        return await tasks.noop.aget_result(result.id)

    assert async_to_sync(main)().args == ["x"]


@pytest.mark.postgres
@committed
def test_rollback_removes_task() -> None:
    with transaction.atomic():
        result = tasks.noop.enqueue()
        assert tasks.noop.get_result(result.id).status == TaskResultStatus.READY
        transaction.set_rollback(True)
    with pytest.raises(TaskResultDoesNotExist):
        tasks.noop.get_result(result.id)


@pytest.mark.parametrize("value", [object(), {1, 2}, datetime(2030, 1, 1, tzinfo=UTC)])
def test_non_json_arguments_are_rejected(value: Any) -> None:
    with pytest.raises(TypeError, match="Unsupported type"):
        tasks.noop.enqueue(value)
    with pytest.raises(TypeError, match="Unsupported type"):
        tasks.noop.enqueue(key=[value])
    assert_not_enqueued()


def test_unstorable_arguments_are_rejected() -> None:
    with pytest.raises(InvalidInput, match=r"input\.args"):
        tasks.noop.enqueue("\0")
    with override_belay(MAX_INPUT_BYTES=100), pytest.raises(PayloadTooLarge):
        tasks.noop.enqueue("x" * 100)
    assert_not_enqueued()


def test_higher_priority_runs_first() -> None:
    order = [tasks.noop.using(priority=priority).enqueue(priority).id for priority in (0, 100, -100, 5)]
    assert [client.get_row(int(id_)).priority for id_ in order] == [0, -100, 100, -5]
    report = drain()
    assert report.job_ids == [int(order[index]) for index in (1, 3, 0, 2)]
    assert tasks.noop.get_result(order[1]).task.priority == 100


def test_task_options_are_stored() -> None:
    [handle] = _handles(tasks.prioritised.enqueue())
    assert (handle.job.queue, handle.job.priority) == ("mail", -7)


def test_run_after(belay_clock: SimClock) -> None:
    result = tasks.noop.using(run_after=project_time(belay_clock.now() + timedelta(hours=1))).enqueue()
    assert is_close_to(tasks.noop.get_result(result.id).task.run_after, result.task.run_after)
    assert len(drain()) == 0
    belay_clock.advance(3601)
    assert len(drain()) == 1


@override_settings(USE_TZ=False, TIME_ZONE="Europe/Berlin")
def test_naive_run_after_without_use_tz() -> None:
    result = tasks.noop.using(run_after=datetime(2040, 1, 1, 12)).enqueue()
    assert client.get_row(int(result.id)).ready_at == datetime(2040, 1, 1, 11, tzinfo=UTC)
    assert tasks.noop.get_result(result.id).task.run_after == result.task.run_after


@override_settings(USE_TZ=False)
def test_result_timestamps_are_naive_without_use_tz(sent: list[Any]) -> None:
    before = timezone.now()
    result = tasks.noop.enqueue()
    drain()
    assert before <= result.enqueued_at <= timezone.now()
    result.refresh()
    timestamps = (result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at)
    assert [timestamp.tzinfo for timestamp in (*timestamps, sent[-1][2].finished_at)] == [None] * 5


def test_run_inline() -> None:
    with run_inline():
        result = tasks.echo.enqueue(5)
    result.refresh()
    assert result.return_value == 5


def test_assert_enqueued_matches_task_arguments() -> None:
    tasks.echo.enqueue(1)
    tasks.result_id.enqueue(prefix="p")
    assert_enqueued(tasks.echo, value=1, twice=False, count=1)
    tasks.attempt.enqueue(2)
    assert_enqueued(tasks.result_id, prefix="p")
    assert_enqueued(tasks.attempt, fail_until=2)
    assert_not_enqueued(tasks.echo, value=2)
    with pytest.raises(InvalidInput, match="valeu"):
        assert_not_enqueued(tasks.echo, valeu=2)


def _handles(*results: Any) -> list[client.JobHandle]:
    return [client.get(int(result.id)) for result in results]


@pytest.mark.parametrize("priority", [-101, 101, 3.1])
def test_invalid_priority_is_rejected(priority: Any) -> None:
    with pytest.raises(InvalidTask, match="whole number between -100 and 100"):
        tasks.noop.using(priority=priority)


def test_unknown_queue_is_rejected() -> None:
    with pytest.raises(InvalidTask, match="'elsewhere' is not valid"):
        tasks.noop.using(queue_name="elsewhere")


@override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["mail"]}})
def test_task_is_validated_on_enqueue() -> None:
    with pytest.raises(InvalidTask, match="'default' is not valid"):
        tasks.noop.enqueue()


@override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": []}})
def test_empty_queues_setting_allows_any_queue() -> None:
    result = tasks.noop.using(queue_name="elsewhere").enqueue()
    assert client.get_row(int(result.id)).queue == "elsewhere"


def test_naive_run_after_is_rejected() -> None:
    with pytest.raises(InvalidTask, match="aware datetime"):
        tasks.noop.using(run_after=datetime(2040, 1, 1))


def test_nested_function_is_rejected() -> None:
    def inner() -> None:
        pass

    with pytest.raises(InvalidTask, match="module level"):
        task(inner)
    with pytest.raises(InvalidTask, match="module level"):
        task(lambda: None)


def test_takes_context_requires_parameter() -> None:
    with pytest.raises(InvalidTask, match="'context'"):
        task(takes_context=True)(function)


def test_task_path_conflicting_with_job_kind_is_rejected() -> None:
    job(kind=f"{__name__}.other_function")(function)
    with pytest.raises(InvalidTask, match="is registered by both"):
        task(takes_context=True)(other_function)


def test_using_accepts_job_options() -> None:
    task_object = tasks.noop.using(
        max_attempts=3, meta={"team": "search"}, unique="k", budget=Budget(usd="0.50")
    )
    [handle] = _handles(task_object.enqueue())
    row = handle.job
    assert (row.max_attempts, row.unique_key, row.budget_usd_micros) == (3, "k", 500_000)
    assert row.meta == {"team": "search", "task_backend": "default", "$retries": True, "$budget_shared": True}
    assert hash(task_object) != 0


def test_duplicate_returns_existing_result(sent: list[Any]) -> None:
    first = tasks.echo.using(unique="k").enqueue(1)
    second = tasks.echo.using(unique="k").enqueue(2)
    assert (second.id, second.args) == (first.id, [1])
    assert len(sent) == 1


@pytest.mark.django_db(transaction=True)
def test_duplicate_in_transaction_returns_existing_result() -> None:
    first = tasks.echo.using(unique="k").enqueue(1)
    with transaction.atomic():
        second = tasks.echo.using(unique="k").enqueue(2)
    assert (second.id, second.args) == (first.id, [1])
    second.refresh()


def test_invalid_options_are_rejected() -> None:
    with pytest.raises(InvalidTask, match="max_attempts"):
        tasks.noop.using(max_attempts=0)
    with pytest.raises(TypeError, match=r"option 'timeout'\. Set it in @task"):
        tasks.noop.using(timeout=3)
    with pytest.raises(TypeError, match=r"does not accept the option 'colour'\.$"):
        tasks.noop.using(colour="red")


@takes_extras
def test_decorator_accepts_job_options() -> None:
    task_object = task(max_attempts=3, timeout=20, queue_name="mail")(function)
    [handle] = _handles(task_object.enqueue())
    assert (handle.job.max_attempts, handle.job.queue) == (3, "mail")
    assert registry.get(task_object.module_path).options.timeout == 20


@override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"max_attempts": 2, "encrypted": True}}})
def test_backend_options_are_defaults() -> None:
    [first, second] = _handles(tasks.echo.enqueue("secret"), tasks.echo.using(max_attempts=4).enqueue(1))
    assert (first.job.max_attempts, second.job.max_attempts) == (2, 4)
    assert is_encrypted(first.job.input)
    assert tasks.echo.get_result(str(first.id)).args == ["secret"]
    drain()
    assert tasks.echo.get_result(str(first.id)).return_value == "secret"


def test_system_checks() -> None:
    backend = BelayBackend("other", {"QUEUES": ["default", "attic"], "OPTIONS": {"max_attempt": 3}})
    error, warning = backend.check()
    assert error.id == "belay.E019"
    assert 'TASKS["other"]["OPTIONS"]' in error.msg
    assert "max_attempts" in error.hint
    assert warning.id == "belay.W005"
    assert "'attic'" in warning.msg
    assert BelayBackend("other", {}).check() == []


@pytest.mark.parametrize("silenced", [[], ["belay.W049"]])
def test_missing_app_is_reported(
    silenced: list[str], settings: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    settings.SILENCED_SYSTEM_CHECKS = silenced
    monkeypatch.setattr(tasks_backend, "apps", Apps([]))
    [warning] = BelayBackend("other", {}).check()
    assert (warning.id, warning.is_serious()) == ("belay.W049", False)
    tasks_backend._log_missing_app.cache_clear()
    assert len(_handles(tasks.noop.enqueue(), tasks.noop.enqueue())) == 2
    assert caplog.text.count("not in INSTALLED_APPS") == (0 if silenced else 1)


@pytest.mark.first_case
@pytest.mark.parametrize("task_object", [tasks.echo, tasks.echo_async], ids=["sync", "async"])
@pytest.mark.parametrize("value", [None, 1, "text", [1, {"a": None}]])
def test_successful_result(task_object: Any, value: Any) -> None:
    result = run(task_object, value)
    assert result.status == TaskResultStatus.SUCCESSFUL
    assert result.is_finished
    assert result.return_value == value
    assert result.enqueued_at <= result.started_at <= result.last_attempted_at <= result.finished_at
    assert (result.attempts, result.errors) == (1, [])


def test_worker_id() -> None:
    with override_belay(NODE_NAME="kitchen"):
        result = run(tasks.noop)
    [worker_id] = result.worker_ids
    assert worker_id.startswith("kitchen:")
    assert worker_id.count(":") == 1


@pytest.mark.parametrize(
    ("task_object", "error"),
    [(tasks.fails, ValueError), (tasks.fails_async, KeyError)],
    ids=["sync", "async"],
)
def test_failed_result(no_retries: None, task_object: Any, error: type) -> None:
    result = run(task_object, "bad luck")
    assert result.status == TaskResultStatus.FAILED
    with pytest.raises(ValueError, match="Task failed"):
        _ = result.return_value
    [reported] = result.errors
    assert reported.exception_class is error
    assert reported.traceback.startswith("Traceback")
    assert "bad luck" in reported.traceback
    assert "tasks.py" in reported.traceback


def test_task_awaiting_retry_is_ready(belay_clock: SimClock) -> None:
    result = run(tasks.attempt.using(max_attempts=2), 1)
    assert result.status == TaskResultStatus.READY
    assert (result.attempts, len(result.errors)) == (1, 1)
    assert tasks.attempt.get_result(result.id).task.run_after is None  # Backoff is not reported as run_after.
    first = result.last_attempted_at
    belay_clock.advance(10)
    drain()
    result.refresh()
    assert result.return_value == 2
    assert (result.attempts, len(result.worker_ids)) == (2, 2)
    assert result.started_at == first
    assert result.last_attempted_at - first == timedelta(seconds=10)
    assert [error.exception_class for error in result.errors] == [ValueError]


def test_worker_id_is_recorded_per_attempt(belay_clock: SimClock) -> None:
    with override_belay(NODE_NAME="first"):
        result = run(tasks.attempt.using(max_attempts=2), 1)
    belay_clock.advance(10)
    with override_belay(NODE_NAME="second"):
        drain()
    result.refresh()
    assert [worker_id.split(":")[0] for worker_id in result.worker_ids] == ["first", "second"]


def test_running_result() -> None:
    result = tasks.noop.enqueue()
    manual_worker.claim()
    result.refresh()
    assert result.status == TaskResultStatus.RUNNING
    assert result.worker_ids == ["tests:1"]
    assert result.started_at is not None


def test_reclaimed_attempt_is_counted(belay_clock: SimClock) -> None:
    result = tasks.noop.enqueue()
    manual_worker.claim(now=belay_clock.now())
    belay_clock.advance(31)
    drain()
    belay_clock.advance(10)
    drain()
    result.refresh()
    assert result.worker_ids[0] == "unknown"
    assert result.attempts == 2
    [error] = result.errors
    assert error.exception_class is LeaseLost


def test_cancelled_task_is_failed() -> None:
    result = tasks.noop.enqueue()
    manual_worker.run(Cancelled(reason="not needed"))
    result.refresh()
    assert result.status == TaskResultStatus.FAILED
    [error] = result.errors
    assert error.exception_class is JobCancelled
    assert error.traceback == "not needed"


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ({"error": "budget_exceeded", "detail": "$1"}, BudgetExceeded),
        ({"error": "the end could not be stored"}, JobFailed),
        ({"reason": "asked"}, JobCancelled),
        ({"error": "x", "type": "OSError", "traceback": "t"}, OSError),
    ],
)
def test_error_entries_map_to_exception_classes(entry: dict[str, Any], error: type) -> None:
    row = client.get_row(int(tasks.noop.enqueue().id))
    row.errors = [entry, {"omitted": 3}, "no entry"]
    [reported] = build_task_result(row, tasks.noop).errors
    assert reported.exception_class is error


def test_exception_class_that_only_the_worker_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = error_entry(smtplib.SMTPServerDisconnected(), attempt=1, at=datetime.now(UTC))
    monkeypatch.delitem(sys.modules, "smtplib")
    row = replace(client.get_row(int(tasks.noop.enqueue().id)), errors=[entry, entry])
    first, second = (error.exception_class for error in build_task_result(row, tasks.noop).errors)
    assert (first.__module__, first.__name__) == ("smtplib", "SMTPServerDisconnected")
    assert issubclass(first, OSError)
    assert first is second
    assert "smtplib" not in sys.modules


@pytest.mark.parametrize("bases", [None, 5, "OSError", [{}], ["int"], ["OSError", "OSError"]])
def test_invalid_bases_of_an_exception_are_ignored(bases: Any) -> None:
    row = replace(client.get_row(int(tasks.noop.enqueue().id)), errors=[{"type": "no.Such", "bases": bases}])
    [error] = build_task_result(row, tasks.noop).errors
    assert error.exception_class.__bases__ == (Exception,)


@pytest.mark.parametrize("state", ["ready", "held", "awaiting", "paused"])
def test_waiting_states_map_to_ready(state: Any) -> None:
    row = client.get_row(int(tasks.noop.enqueue().id))
    row.state = state
    assert build_task_result(row, tasks.noop).status == TaskResultStatus.READY


def test_non_json_return_value_fails_without_retry() -> None:
    result = run(tasks.complex_value)
    assert result.status == TaskResultStatus.FAILED
    [error] = result.errors
    assert error.exception_class is UnstorableResult
    assert issubclass(UnstorableResult, TypeError)
    assert "Unsupported type" in error.traceback
    [entry] = client.get_row(int(result.id)).errors
    assert entry["type"] == error.exception_class_path == "django_belay._tasks_run.UnstorableResult"


@pytest.mark.parametrize(("import_path", "stored_path"), STORED_CLASS_PATHS.items())
def test_moved_exception_keeps_its_stored_path(import_path: str, stored_path: str) -> None:
    exception_class = pkgutil.resolve_name(import_path)
    entry = error_entry(exception_class("boom"), attempt=1, at=datetime.now(UTC))
    assert entry["type"] == stored_path
    row = replace(client.get_row(int(tasks.noop.enqueue().id)), errors=[entry])
    [error] = build_task_result(row, tasks.noop).errors
    assert error.exception_class is exception_class


def test_result_of_moved_task() -> None:
    result = tasks.noop.enqueue()
    row = client.get_row(int(result.id))
    row.queue, row.priority = "elsewhere", 5_000
    read = build_task_result(row, tasks.noop)
    assert (read.task.queue_name, read.task.priority) == ("elsewhere", -5_000)
    assert read.task.func is tasks.noop.func


@pytest.mark.parametrize(
    "unknown", ["", "0", "-1", "x", "1.0", "٣", "9" * 18, "9" * 19, "9" * 40, str(UUID(int=7))]
)
def test_unknown_result_id(unknown: str) -> None:
    backend = task_backends["default"]
    with pytest.raises(TaskResultDoesNotExist):
        backend.get_result(unknown)
    with pytest.raises(TaskResultDoesNotExist):
        async_to_sync(backend.aget_result)(unknown)


def test_plain_job_has_no_task_result() -> None:
    handle = jobs.echo.enqueue(1)
    with pytest.raises(TaskResultDoesNotExist, match="not a registered task"):
        tasks.noop.get_result(str(handle.id))


def test_result_of_different_task_is_rejected() -> None:
    result = tasks.echo.enqueue(1)
    with pytest.raises(TaskResultMismatch):
        tasks.noop.get_result(result.id)


@pytest.mark.skipif(django.VERSION < (6, 1), reason="pickling tasks requires Django 6.1")
def test_results_can_be_pickled() -> None:
    result = tasks.noop.enqueue(1)
    assert pickle.loads(pickle.dumps(result)) == result


def test_backend_alias_is_stored() -> None:
    config = {"BACKEND": BACKEND, "QUEUES": []}
    with override_settings(TASKS={"default": config, "second": config}):
        result = tasks.noop.using(backend="second").enqueue()
        assert result.backend == "second"
        assert task_backends["default"].get_result(result.id).backend == "second"
        assert task_backends["default"].get_result(result.id).task.backend == "second"


def test_context_exposes_task_result() -> None:
    result = run(tasks.result_id, prefix="r")
    assert result.return_value == f"r{result.id}"
    assert run(tasks.attempt).return_value == 1


def test_context_exposes_job_context() -> None:
    result = run(tasks.durable, 21)
    assert result.return_value == 42
    [handle] = _handles(result)
    assert [event.payload for event in handle.events()] == [{"at": 21}]
    assert [step.name for step in handle.steps() if not step.is_reserved] == ["double"]
    assert result.attempts == 1


def test_replay() -> None:
    result = tasks.durable.enqueue(21)
    drain()
    replayed = replay(int(result.id))
    assert (replayed.ending, replayed.value, replayed.read, replayed.agrees) == ("done", 42, ["double"], True)


def test_async_task_can_fail_its_job() -> None:
    result = run(tasks.gives_up)
    assert result.status == TaskResultStatus.FAILED
    [error] = result.errors
    assert error.exception_class is JobFailed
    assert error.traceback == "no use"


def test_unexpected_argument_fails_task(no_retries: None) -> None:
    result = run(tasks.echo, colour="red")
    [error] = result.errors
    assert error.exception_class is TypeError
    assert "colour" in error.traceback


def test_task_with_empty_input_runs() -> None:
    handle = client.enqueue_job("tests.app.tasks.noop")
    drain(raise_failures=True)
    result = tasks.noop.get_result(str(handle.id))
    assert (result.status, result.args, result.kwargs) == (TaskResultStatus.SUCCESSFUL, [], {})


def test_reimported_task_runs_new_code() -> None:
    task(function)
    reloaded = type(function)(replacement.__code__, globals())
    reloaded.__module__, reloaded.__qualname__ = function.__module__, function.__qualname__
    assert run(task(reloaded), 1).return_value == "new code"


def test_signals_on_success(sent: list[Any]) -> None:
    result = tasks.echo.enqueue(3)
    [(name, sender, reported, status)] = sent
    assert (name, sender, status) == ("enqueued", BelayBackend, TaskResultStatus.READY)
    assert reported is result
    drain()
    (_, started, finished) = sent
    assert (started[0], started[1], started[3]) == ("started", BelayBackend, TaskResultStatus.RUNNING)
    assert (finished[0], finished[1], finished[3]) == ("finished", BelayBackend, TaskResultStatus.SUCCESSFUL)
    assert finished[2].id == result.id
    assert finished[2].return_value == 3
    assert finished[2].finished_at is not None
    assert len(finished[2].worker_ids) == 1


def test_signals_on_failure(no_retries: None, sent: list[Any]) -> None:
    tasks.fails.enqueue("bad luck")
    drain()
    name, _, reported, status = sent[-1]
    assert (name, status) == ("finished", TaskResultStatus.FAILED)
    [error] = reported.errors
    assert error.exception_class is ValueError
    assert "bad luck" in error.traceback


def test_signals_on_retry(sent: list[Any]) -> None:
    tasks.attempt.using(max_attempts=2).enqueue(1)
    drain(with_scheduled=True)
    assert [name for name, *_ in sent] == ["enqueued", "started", "started", "finished"]
    assert sent[-1][2].attempts == 2
    assert "unknown" not in sent[-1][2].worker_ids
    assert len(sent[-1][2].errors) == 1


def test_signals_on_unstorable_result(sent: list[Any]) -> None:
    tasks.complex_value.enqueue()
    drain()
    name, _, reported, status = sent[-1]
    assert (name, status) == ("finished", TaskResultStatus.FAILED)
    with pytest.raises(ValueError, match="Task failed"):
        _ = reported.return_value


def test_no_task_signals_for_plain_jobs(sent: list[Any]) -> None:
    tasks.noop.enqueue()
    drain()
    assert sent
    sent.clear()
    jobs.plain.enqueue(1)
    drain()
    assert sent == []


def test_signal_order_in_inline_mode(sent: list[Any]) -> None:
    with run_inline():
        tasks.noop.enqueue()
    assert [name for name, *_ in sent] == ["enqueued", "started", "finished"]


def test_failure_is_logged_with_exception(no_retries: None, caplog: pytest.LogCaptureFixture) -> None:
    name = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    with caplog.at_level(logging.DEBUG, logger=name):
        tasks.fails.enqueue("bad luck")
        drain()
    records = [record for record in caplog.records if record.name == name]
    assert [record.levelname for record in records] == ["DEBUG", "INFO", "ERROR"]
    assert records[-1].exc_info is not None
    assert str(records[-1].exc_info[1]) == "bad luck"


def test_task_with_unknown_backend_alias_runs(sent: list[Any]) -> None:
    config = {"BACKEND": BACKEND, "QUEUES": []}
    with override_settings(TASKS={"default": config, "gone": config}):
        tasks.noop.using(backend="gone").enqueue()
    drain(raise_failures=True)
    assert [(name, sender) for name, sender, *_ in sent[1:]] == [
        ("started", BelayBackend),
        ("finished", BelayBackend),
    ]


def test_base_task_class_is_accepted() -> None:
    dummy = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
    dummy += ".backends.dummy.DummyBackend"
    with override_settings(TASKS={"default": {"BACKEND": dummy}, "belay": {"BACKEND": BACKEND}}):
        foreign = Task(
            func=tasks.echo.func, priority=0, backend="belay", queue_name="default", run_after=None
        )
        result = foreign.enqueue(4)
        drain()
        result.refresh()
    assert result.return_value == 4


@pytest.mark.postgres
@pytest.mark.django_db
@pytest.mark.parametrize("assignment", ["errors = '7'", "state = 'resting'"])
def test_result_tolerates_invalid_row(assignment: str) -> None:
    result = tasks.noop.enqueue()
    with connection.cursor() as cursor:
        cursor.execute(f"UPDATE belay_jobs SET {assignment} WHERE id = %s", [result.id])
    fetched = tasks.noop.get_result(result.id)
    assert (fetched.status, fetched.errors) == (TaskResultStatus.READY, [])


def count_by_number() -> dict[Any, Any]:
    return {7: [{1.5: "nested"}], None: 0}


def test_number_keys_become_strings_in_arguments_and_results(sent: list[Any]) -> None:
    result = run(task(count_by_number))
    assert result.return_value == sent[-1][2].return_value == {"7": [{"1.5": "nested"}], "null": 0}
    assert run(tasks.echo, {7: "seven"}).return_value == {"7": "seven"}


@pytest.mark.parametrize("cause", ["exception", "unstorable", "cancel", "reclaim"])
def test_task_finished_carries_the_stored_failure(
    no_retries: None, sent: list[Any], belay_clock: SimClock, cause: str
) -> None:
    result = tasks.complex_value.enqueue() if cause == "unstorable" else tasks.fails.enqueue("x" * 10_000)
    if cause == "cancel":
        client.cancel(int(result.id), "not needed")
    elif cause == "reclaim":
        manual_worker.claim(now=belay_clock.now())
        belay_clock.advance(31)
    drain()
    [reported] = [task_result for name, _, task_result, _ in sent if name == "finished"]
    assert (reported.status, len(reported.errors)) == (TaskResultStatus.FAILED, 1)
    assert reported == result.task.get_result(result.id)


def wrap_result(ctx: Any, call_next: Any) -> Any:
    return [call_next(ctx)]


def test_task_finished_carries_the_value_that_middleware_returned(sent: list[Any]) -> None:
    with override_belay(MIDDLEWARE=[f"{__name__}.wrap_result"]):
        result = run(tasks.echo, 1)
    assert sent[-1][2].return_value == result.return_value == [1]


def test_unique_by_arguments() -> None:
    echo = tasks.echo.using(unique=True)
    assert echo.enqueue(1).id == echo.enqueue(twice=False, value=1).id != echo.enqueue(2).id


def test_key_function_receives_the_tasks_arguments() -> None:
    echo = tasks.echo.using(serial=lambda value, twice: f"{value} {twice}")
    handles = _handles(echo.enqueue(1), echo.enqueue(value=1, twice=False), echo.enqueue(2))
    assert [handle.refresh().state for handle in handles] == ["ready", "held", "ready"]
    stored = tasks.echo.using(unique=lambda args, kwargs: f"echo-{args[0]}")
    assert _handles(stored.enqueue(7))[0].job.unique_key == "echo-7"


@pytest.mark.parametrize("encrypted", [False, True])
def test_partition_reads_the_tasks_argument(settings: Any, encrypted: bool) -> None:
    settings.TASKS = {"default": {"BACKEND": BACKEND, "OPTIONS": {"encrypted": encrypted}}}
    with override_belay(QUEUES={"default": {"partition": ("input", "twice")}}, ENCRYPTION_KEYS=[b"k" * 32]):
        results = [
            tasks.echo.enqueue(1, "a"),
            tasks.echo.enqueue(2, twice="a"),
            tasks.noop.enqueue(twice="a"),
            tasks.echo.enqueue(3, False),
            tasks.echo.enqueue(4),
        ]
        keys = [client.get_row(int(result.id)).input["twice"] for result in results]
        assert keys[0] == keys[1] == keys[2] != keys[3] == keys[4]
        assert (keys[0] == "a") is not encrypted
        assert_enqueued(tasks.echo, value=4)
        drain()
        values = [result.task.get_result(result.id).return_value for result in results]
    assert values == [[1, 1], [2, 2], None, 3, 4]


def get_language() -> Any:
    return translation.get_language()


async def aget_language() -> Any:
    return translation.get_language()


@pytest.mark.usefixtures("restore_registry")
@pytest.mark.parametrize("function", [get_language, aget_language])
def test_task_runs_in_the_callers_language(function: Any) -> None:
    with override_belay(CARRY_LOCALE=True):
        with translation.override("de"):
            result = task(function).enqueue()
        drain()
    result.refresh()
    assert result.return_value == "de"


def count_down(context: Any, n: int, spelling: str) -> str:
    arguments = {"n": n - 1, "spelling": spelling}
    if n:
        spellings = {"plain": arguments, "stored": {"kwargs": arguments}, "wrong": {"m": 1}}
        context.job.continue_as_new(**spellings[spelling])
    return "done"


def note_failure(job_id: int, error: str) -> list[Any]:
    return [job_id, error]


@pytest.mark.usefixtures("restore_registry", "no_retries")
def test_task_continues_as_new_with_its_own_arguments() -> None:
    counter = task(takes_context=True)(count_down)
    plain, stored, wrong = (int(counter.enqueue(2, name).id) for name in ("plain", "stored", "wrong"))
    drain()
    assert client.get(plain).result() == client.get(stored).result() == "done"
    with pytest.raises(JobFailed, match="unexpected keyword argument 'm'"):
        client.get(wrong).result()


@pytest.mark.usefixtures("restore_registry")
def test_task_as_failure_handler_gets_its_arguments() -> None:
    path = task(note_failure).module_path
    failing = job(kind="tasks.failing", on_failure=path)(lambda ctx: ctx.fail("No.")).enqueue()
    drain()
    assert [one.result() for one in client.list_jobs(kind=path)] == [[failing.id, "No."]]


@step
def reserve(item: str) -> None:
    pass


ITEM = ["book"]


@task
def order() -> None:
    reserve(ITEM[0])
    current_context().wait_signal("paid")


def test_mismatch_freezes_a_task_without_finishing_it(sent: list[Any]) -> None:
    with override_belay(MAX_ATTEMPTS=1):
        result = run(order)
        client.get(result.id).signal("paid")
        with mock.patch(f"{__name__}.ITEM", ["pen"]), pytest.raises(StepMismatch):
            drain()
        result.refresh()
        assert not result.is_finished
        assert "finished" not in [name for name, *_ in sent]
        client.unfreeze(result.id)
        drain()
    result.refresh()
    assert result.status == TaskResultStatus.SUCCESSFUL
