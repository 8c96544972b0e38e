"""Wait for a job's result by polling. Notifications shorten the delay between polls (§9, §10)."""

import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Any

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api import reach
from django_belay._api.boundary import running
from django_belay._api.control import check_id
from django_belay._api.listener import AsyncResultWaiter, ResultWaiter
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, Job
from django_belay.contract.json_value import JsonError
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.engine.run import active_run, expect_result
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import ConfigurationError, InvalidInput, JobError, JobNotFound, ResultTimeout
from django_belay.inputs import return_codec
from django_belay.parsing.durations import EXAMPLES, Duration, as_seconds, to_seconds
from django_belay.records.encrypted_data import read_result
from django_belay.records.encrypted_errors import read_job_error
from django_belay.records.erasure import check_result_not_erased
from django_belay.records.lines import may_have_turn
from django_belay.registry import registry
from django_belay.storage.base.continuations import follow, get_latest

#: A function that takes the job that it returned last time, if any.
type Poll[T] = Callable[[Job | None], T]

FIRST_POLL_S = 0.005
LAST_POLL_S = 0.2
#: A waiter opens a connection for notifications only after this many seconds.
LISTEN_AFTER_S = 0.1
#: An async wait for a job that only a test can see is rejected after this many polls, a few seconds. Until
#: then, another task of the test may run the job.
ASYNC_TEST_POLLS = 20
_DRAIN_HINT = "Call django_belay.testing.drain() first to run the job."
# The kinds of the jobs for which this process has logged a blocking wait.
_warned_kinds: set[str] = set()


class _Thread(threading.local):
    #: Called when a job blocks. ``drain()`` sets it, because it has no other thread for the awaited job.
    run_due_jobs: Callable[[], None] = staticmethod(lambda: None)


this_thread = _Thread()


def await_result(job_id: int | str, *, timeout: Duration | None = None) -> JSON:
    """Wait for a job to finish and return its result, or that of its last continuation.

    Args:
        job_id: The job's ID.
        timeout: The longest duration to wait, or ``None`` to wait indefinitely.

    Raises:
        JobFailed: The job failed.
        JobCancelled: The job was cancelled.
        BudgetExceeded: The job failed because it exceeded its budget.
        ResultTimeout: The job did not finish in time. It is not cancelled.
        JobNotFound: The job does not exist.
        PayloadErased: The job's result was erased.
        ConfigurationError: The wait might never end. Either the current transaction enqueued or changed
            the job, or there is no timeout inside a transaction or for a job that only a test can see.
    """
    return _result_or_raise(poll_until_finished(job_id, timeout))


async def aawait_result(job_id: int | str, *, timeout: Duration | None = None) -> JSON:
    """Async variant of ``await_result()``. It does not occupy a thread while waiting."""
    job = await apoll_until_finished(job_id, timeout)
    if is_encrypted(job.input):  # A key service must not block the event loop.
        return await sync_to_async(_result_or_raise)(job)
    return _result_or_raise(job)


def decode_typed_result(job: Job) -> Any:
    """Return a finished job's result as its function's return type, or raise the job's error."""
    value = _result_or_raise(job)
    definition = registry.get(job.kind)
    if definition.options.chunk is not None:
        raise ConfigurationError(
            f"The return type of {job.kind} describes a whole chunk, not one job. Use result() instead."
        )
    try:
        return return_codec(definition.function).decode(value)
    except JsonError as error:
        raise error.as_invalid_input("result") from error.__cause__


def poll_until_finished(job_id: int | str, timeout: Duration | None) -> Job:
    """Wait for a job to finish and return its row."""
    job_id = check_id(job_id)
    if timeout is None:
        reject_wait_in_transaction()
    return poll_until("finish", partial(_poll, job_id), timeout)


async def apoll_until_finished(job_id: int | str, timeout: Duration | None) -> Job:
    """Async variant of ``poll_until_finished()``."""
    job_id = check_id(job_id)
    if timeout is None:
        await sync_to_async(reject_wait_in_transaction)()
    return await apoll_until("finish", partial(_poll, job_id), timeout)


def poll_until[T](verb: str, poll: Poll[T], timeout: Duration | None, *, is_notified: bool = True) -> T:
    """Call ``poll`` until it returns anything but an unfinished job. ``verb`` names the awaited action."""
    job = None
    with ResultWaiter(0, after_s=LISTEN_AFTER_S if is_notified else inf) as waiter:
        for index, delay in enumerate(_get_delays(timeout, is_notified)):
            found = poll(job)
            if not isinstance(found, Job) or is_terminal(found.state):
                return found
            job, waiter.job_id = found, found.id
            if index == 0:
                _reject_uncommitted_job(job.id)
            if index == 1 and timeout is None:  # By now, drain() has run the jobs that are due.
                reject_wait_for_test_job(job.id)
            if job.state == "held":
                _reject_deadlock(job)
            waiter.wait(delay)
    raise _timeout_error(waiter.job_id, verb, timeout)


async def apoll_until[T](
    verb: str, poll: Poll[T], timeout: Duration | None, *, is_notified: bool = True
) -> T:
    """Async variant of ``poll_until()``."""
    job = None
    with AsyncResultWaiter(0, after_s=LISTEN_AFTER_S if is_notified else inf) as waiter:
        for index, delay in enumerate(_get_delays(timeout, is_notified)):
            found: T = await sync_to_async(poll)(job)
            if not isinstance(found, Job) or is_terminal(found.state):
                return found
            job, waiter.job_id = found, found.id
            if index == 0:
                await sync_to_async(_reject_uncommitted_job)(job.id)
            if index == ASYNC_TEST_POLLS and timeout is None:
                await sync_to_async(reject_wait_for_test_job)(job.id)
            if job.state == "held":
                await sync_to_async(_reject_deadlock)(job)
            await waiter.wait(delay)
            if delay:
                await arun_due_jobs()
    raise await sync_to_async(_timeout_error)(waiter.job_id, verb, timeout)


@releasing_connections()
def _poll(job_id: int, seen: Job | None) -> Job:
    """Read an awaited job or its continuation. ``seen`` is the row that the previous poll returned."""
    try:
        storage = storage_for_client().storage.pinned_to([seen] if seen else [])
        if seen:
            return follow(storage, storage.get_job(seen.id))
        return reach.check(get_latest(storage, job_id), job_id)
    except JobNotFound:
        _reject_uncommitted_job(job_id)
        raise


@releasing_connections()
def reject_wait_in_transaction() -> None:
    if storage_for_client().session.is_in_callers_transaction():
        raise ConfigurationError(
            "Cannot wait for a result without a timeout inside a transaction, because workers cannot see "
            "uncommitted jobs. Wait after the atomic() block, or pass a timeout."
        )


@releasing_connections()
def _reject_uncommitted_job(job_id: int) -> None:
    client = storage_for_client()
    if client.session.is_in_callers_transaction() and client.is_uncommitted(job_id):
        raise ConfigurationError(
            f"Cannot wait for job {job_id} inside the transaction that enqueued or changed it, because no "
            "worker can finish the job before the commit. Wait after the atomic() block."
        )


@releasing_connections()
def _reject_deadlock(job: Job) -> None:
    run = active_run()
    if (
        run
        and may_have_turn(run.job)
        and running.list_blocked(storage_for_client().storage, run.job.id, [job])
    ):
        raise ConfigurationError(
            f"Job {run.job.id} cannot wait for job {job.id}, which needs the turn for a serial key that is "
            f"released only after job {run.job.id} has finished."
        )


@releasing_connections()
def reject_wait_for_test_job(job_id: int) -> None:
    if storage_for_client().is_test_only(job_id):
        raise ConfigurationError(
            f"Cannot wait for job {job_id} without a timeout because only this test sees it. {_DRAIN_HINT}"
        )


def _result_or_raise(job: Job) -> JSON:
    if job.state != "succeeded":
        raise read_error(job)
    value = read_result(job.result, conf.get().encryption_keys)
    check_result_not_erased(job.id, value)
    return value


def read_error(job: Job) -> JobError:
    keys = conf.get().encryption_keys
    return read_job_error(
        job.id, job.kind, job.state, job.errors, keys, attempt=job.attempt, max_attempts=job.max_attempts
    )


@releasing_connections()
def _timeout_error(job_id: int, verb: str, timeout: Duration | None) -> ResultTimeout:
    is_test_job = storage_for_client().is_test_only(job_id)
    hint = _DRAIN_HINT if is_test_job else "Wait longer, or check that a worker is processing its queue."
    seconds = to_seconds(timeout or 0)
    return ResultTimeout(f"Job {job_id} did not {verb} within {seconds:g} s. {hint}", job_id=job_id)


def _warn_if_in_job() -> None:
    run = active_run()
    if run is None or run.definition.extension or run.job.kind in _warned_kinds:
        return
    _warned_kinds.add(run.job.kind)
    worker_log.warning(
        "Job %s (%s) holds a worker slot while it waits for another job, which can block its whole queue. "
        "Use ctx.call() or ctx.map_children(), which free the slot.",
        run.job.id,
        run.job.kind,
        extra=job_log_fields(run.job),
    )


def check_seconds(name: str, value: Duration | None, *, minimum: float = 0.0) -> float | None:
    """Validate an optional duration, which may be infinite, and return it in seconds."""
    if value is None:
        return None
    seconds = inf if value == inf else as_seconds(value)
    if seconds is None or seconds < minimum:
        raise InvalidInput(
            f"must be None or at least {minimum:g} seconds ({EXAMPLES}), got {value!r:.60}.", path=name
        )
    return seconds


def _get_delays(timeout: Duration | None, is_notified: bool) -> Iterator[float]:
    """Without notifications, poll more often, which adds at most 25% to the wait."""
    first_s, growth = (FIRST_POLL_S, 2.0) if is_notified else (FIRST_POLL_S / 5, 1.25)
    return poll_delays(timeout, first_s=first_s, last_s=LAST_POLL_S, growth=growth)


def poll_delays(
    timeout: Duration | None, *, first_s: float, last_s: float, growth: float = 2.0
) -> Iterator[float]:
    """Yield the delay after each poll, growing from ``first_s`` to ``last_s``, until ``timeout`` expires.

    The final delay is 0, so that the caller polls once more at the deadline.
    """
    limit = check_seconds("timeout", timeout)
    if limit != 0:
        _warn_if_in_job()
        expect_result()
    deadline = inf if limit is None else time.monotonic() + limit
    delay = first_s
    while (remaining := deadline - time.monotonic()) > 0:
        yield min(delay, remaining)
        this_thread.run_due_jobs()
        delay = min(delay * growth, last_s)
    yield 0.0


async def arun_due_jobs() -> None:
    """Call ``this_thread.run_due_jobs()`` in the thread of the job's ORM calls."""
    if active_run():
        await sync_to_async(lambda: this_thread.run_due_jobs())()
