"""Waiting for a job's end: polls, woken early by hints (§9, §10)."""

from __future__ import annotations

import time
from collections.abc import Iterator

from asgiref.sync import sync_to_async

from django_belay._api.control import check_id, get_row
from django_belay._api.listener import AsyncResultHint, ResultHint
from django_belay.contract import envelope
from django_belay.contract.job import JSON, Job
from django_belay.contract.job_error import job_error
from django_belay.contract.state import is_terminal
from django_belay.db import storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.exceptions import ConfigurationError, InvalidInput, JobNotFound, ResultTimeout

FIRST_POLL_S = 0.005
LAST_POLL_S = 0.2
#: Shorter waits are not worth a connection to listen on.
HINTS_AFTER_S = 0.1
_DRAIN = "Run it first, by django_belay.testing.drain()"


def await_result(job_id: int, *, timeout: float | None = None) -> JSON:
    """Wait until a job has ended and return its result, decoded.

    Args:
        timeout: Seconds to wait at most; ``None`` waits for as long as it takes.

    Raises:
        JobFailed, JobCancelled, BudgetExceeded: How the job ended instead.
        ResultTimeout: It has not ended in time; it goes on.
        JobNotFound: It is gone.
        ConfigurationError: Inside the caller's transaction, an endless wait, or any for a job that
            was enqueued in it; in a test's, an endless wait for a job that only the test sees.
    """
    check_id(job_id)
    if timeout is None:
        refuse_endless_wait()
    has_looked = False
    with ResultHint(job_id, after_s=HINTS_AFTER_S) as hint:
        for pause in pauses(timeout, first_s=FIRST_POLL_S, last_s=LAST_POLL_S):
            job = _look(job_id)
            if is_terminal(job.state):
                return _result_of(job)
            if not has_looked:
                _refuse_own(job_id)
                if timeout is None:
                    refuse_tests_own(job_id)
                has_looked = True
            hint.wait(pause)
    raise _too_late(job_id, timeout)


async def aawait_result(job_id: int, *, timeout: float | None = None) -> JSON:
    """As :func:`await_result`; holds no thread while it waits."""
    check_id(job_id)
    if timeout is None:
        await sync_to_async(refuse_endless_wait)()
    has_looked = False
    async with AsyncResultHint(job_id, after_s=HINTS_AFTER_S) as hint:
        for pause in pauses(timeout, first_s=FIRST_POLL_S, last_s=LAST_POLL_S):
            job = await sync_to_async(_look)(job_id)
            if is_terminal(job.state):
                return _result_of(job)
            if not has_looked:
                await sync_to_async(_refuse_own)(job_id)
                has_looked = True
            await hint.wait(pause)
    raise await sync_to_async(_too_late)(job_id, timeout)


@releasing_connections()
def _look(job_id: int) -> Job:
    try:
        return get_row(job_id)
    except JobNotFound:
        _refuse_own(job_id)
        raise


@releasing_connections()
def refuse_endless_wait() -> None:
    """Raises ``ConfigurationError`` inside the caller's transaction, of which no worker sees anything."""
    if storage_for_client().session.is_in_callers_transaction():
        raise ConfigurationError(
            "waiting for a result without a timeout inside a transaction: no worker sees a job that was "
            "enqueued in it before it commits. Wait after the atomic() block, or give a timeout"
        )


@releasing_connections()
def _refuse_own(job_id: int) -> None:
    found = storage_for_client()
    if not found.session.is_in_callers_transaction():
        return
    if found.is_uncommitted(job_id):
        raise ConfigurationError(
            f"waiting for the result of job {job_id} inside the transaction that enqueued or changed it: no worker "
            "can end it before that commits. Wait after the atomic() block"
        )


@releasing_connections()
def refuse_tests_own(job_id: int) -> None:
    """Raises ``ConfigurationError`` where only a ``TestCase`` sees the job."""
    if storage_for_client().is_tests_own(job_id):
        raise ConfigurationError(
            f"waiting without a timeout for job {job_id}, which this test has enqueued: no worker sees "
            f"it. {_DRAIN}"
        )


def _result_of(job: Job) -> JSON:
    if job.state == "succeeded":
        return envelope.decode(job.result)
    raise job_error(
        job.id, job.kind, job.state, job.errors, attempt=job.attempt, max_attempts=job.max_attempts
    )


@releasing_connections()
def _too_late(job_id: int, timeout: float | None) -> ResultTimeout:
    advice = (
        _DRAIN
        if storage_for_client().is_tests_own(job_id)
        else "Ask again, or see that a worker serves its queue"
    )
    return ResultTimeout(
        f"job {job_id} had not ended after {timeout:g} s; it goes on. {advice}", job_id=job_id
    )


def check_seconds(name: str, value: float | None, *, least: float = 0.0) -> float | None:
    """Seconds of at least ``least``, or ``None``.

    Raises:
        InvalidInput: It is neither.
    """
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= least:
        raise InvalidInput(f"is {value!r:.60}; give seconds from {least:g} on, or None", path=name)
    return float(value)


def pauses(timeout: float | None, *, first_s: float, last_s: float) -> Iterator[float]:
    """How long to wait after each poll: ``first_s`` doubling to ``last_s``; ends after ``timeout``.

    The last pause is 0, so that the caller polls once more at the deadline.
    """
    limit = check_seconds("timeout", timeout)
    deadline = None if limit is None else time.monotonic() + limit
    pause = first_s
    while True:
        left = None if deadline is None else deadline - time.monotonic()
        if left is not None and left <= 0:
            yield 0.0
            return
        yield pause if left is None else min(pause, left)
        pause = min(pause * 2, last_s)
