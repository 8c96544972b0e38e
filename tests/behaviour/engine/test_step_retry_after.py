"""``RetryAfter`` in steps."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_belay import step
from django_belay.exceptions import RetryAfter


def throttled(headers, is_async=False, **options):
    """Return a job whose step is rejected with each of the headers in turn."""

    def request() -> str:
        if headers:
            raise RetryAfter(headers.pop(0)) from ConnectionError("429")
        return "done"

    async def arequest() -> str:
        return request()

    call = step(**options)(arequest if is_async else request)

    async def job():
        return await call()

    return job if is_async else lambda: call()


@pytest.mark.parametrize("is_async", [False, True])
def test_step_waits_as_requested_with_its_own_attempts(driver, is_async):
    driver.deploy(throttled(["120", None], is_async, max_attempts=3, backoff=[7], retry_on=OSError))
    for seconds in (120, 7):
        row = driver.run()
        assert (row.ready_at - driver.clock.now(), row.errors) == (timedelta(seconds=seconds), [])
    assert (driver.finish(), driver.row.attempt) == ("done", 1)


def test_step_with_one_attempt_passes_the_delay_to_the_job(driver):
    row = driver.deploy(throttled(["120"], max_attempts=1)).run()
    assert row.ready_at - driver.clock.now() == timedelta(seconds=120)
    assert (driver.finish(), driver.row.attempt) == ("done", 2)
