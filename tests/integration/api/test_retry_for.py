"""``retry_for`` retries the exceptions of a job or a step for a period."""

from datetime import timedelta

import pytest
from django.db import transaction

from django_belay import Chunk, client, conf, step
from django_belay.exceptions import (
    ConfigurationError,
    LeaseLost,
    ProcessDied,
    RetryAfter,
    StepMismatch,
    Timeout,
)
from django_belay.testing import drain
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, rerun, run, unfreeze
from tests.integration.api.programs import deploy, do, done

clock, outage = programs.clock, accidents.outage
HOUR = {"retry_for": "1h", "backoff": ["25m"]}
ATTEMPTS = [0, 25, 50, 60]


@pytest.fixture
def service(clock):
    """Return a function that raises each of its ``errors`` and then is down. It notes the minute of each call."""
    start = clock.now()

    def call():
        call.minutes.append(round((clock.now() - start) / timedelta(minutes=1)))
        if error := call.errors.pop(0) if call.errors else down and ConnectionError:
            raise error

    call.minutes, call.errors = [], []
    return call


def fall_back(service, is_async=False, **options):
    """Return a job that calls the service in a step, and falls back to another."""

    async def arequest():
        service()

    request = step(name="request", **options)(arequest if is_async else lambda: service())

    def main():
        try:
            request()
        except ConnectionError, RetryAfter:
            do("fallback")

    async def amain():
        try:
            await request()
        except ConnectionError:
            await programs.ado("fallback")

    return amain if is_async else main


@pytest.mark.first_case
@pytest.mark.parametrize("is_async", [False, True])
def test_step_makes_its_last_attempt_when_the_period_ends(service, is_async):
    handle = run(fall_back(service, is_async, **HOUR), max_attempts=1)
    assert (handle.state, handle.job.errors, service.minutes, done) == (
        "succeeded",
        [],
        ATTEMPTS,
        ["fallback"],
    )


def test_step_gives_up_at_once_if_retry_after_is_past_the_period(service):
    service.errors += [RetryAfter("40m"), RetryAfter("40m")]
    assert (run(fall_back(service, **HOUR)).state, service.minutes, done) == (
        "succeeded",
        [0, 40],
        ["fallback"],
    )


@pytest.mark.parametrize("options", [{"give_up_on": ConnectionError}, {"retry_on": KeyError}])
def test_step_retries_only_its_errors(service, options):
    run(fall_back(service, **HOUR, **options))
    assert (service.minutes, done) == ([0], ["fallback"])


@pytest.mark.parametrize(("delay", "calls"), [(2, 6), (0, 11)])
def test_backoffs_that_drain_skips_count_toward_the_period(service, delay, calls):
    handle = programs.start(fall_back(service, retry_for=10, backoff=[delay]))
    assert (handle.refresh().state, len(service.minutes)) == ("succeeded", calls)


def test_each_further_attempt_of_the_job_calls_the_step_once(service):
    request = step(name="request", **HOUR)(lambda: service())
    assert (run(lambda: request()).state, service.minutes) == ("failed", [*ATTEMPTS, 60, 60])


def test_callback_of_a_step_has_the_default_attempts(service):
    request = step(name="request", atomic=True, **HOUR)(lambda: transaction.on_commit(service))
    with pytest.raises(StepMismatch, match="callback raised"):
        programs.start(lambda: request())
    assert len(service.minutes) == 3


def test_options_are_checked():
    with pytest.raises(ConfigurationError, match="retry_for replaces max_attempts"):
        step(retry_for="1h", max_attempts=5)(lambda: None)
    with pytest.raises(ConfigurationError, match="retry_for must be a positive duration"):
        deploy(lambda: None, retry_for=0)


@pytest.mark.parametrize("form", ["sync", "async", "chunk", "timeout", "encrypted"])
def test_job_is_retried_for_the_period_and_then_fails(service, form, settings):
    async def amain():
        service()

    function, options = {
        "async": (amain, {}),
        "chunk": (lambda ctx, items: service(), {"chunk": Chunk(gather=0)}),
        "encrypted": (lambda: service(), {"encrypted": True}),
    }.get(form, (lambda: service(), {}))
    if form == "encrypted":
        settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": [b"k" * 32]}
    service.errors += [Timeout] * 9 if form == "timeout" else []
    handler = deploy(lambda: done.append("on_failure"), "programs.handler")
    handle = run(function, max_attempts=1, on_failure=handler, **HOUR, **options)
    assert (handle.state, service.minutes, done) == ("failed", ATTEMPTS, ["on_failure"])
    assert (rerun(handle), service.minutes[4:]) == ("failed", [60 + minute for minute in ATTEMPTS])


@pytest.mark.release
def test_period_outlasts_the_list_of_errors(service):
    handle = run(lambda: service(), retry_for="1h", backoff=[60])
    assert (handle.state, service.minutes) == ("failed", list(range(61)))
    assert "retry_for left no time" in accidents.belay_jobs("show", handle.id)


@pytest.mark.parametrize("options", [{"give_up_on": ConnectionError}, {"retry_on": KeyError}])
def test_job_retries_only_its_errors(service, options):
    assert (run(lambda: service(), **HOUR, **options).state, service.minutes) == ("failed", [0])


def test_job_gives_up_at_once_if_retry_after_is_past_the_period(service):
    def main():
        do("first")
        service()

    service.errors += [RetryAfter("40m"), RetryAfter("40m")]
    assert (run(main, max_attempts=None, **HOUR).state, service.minutes) == ("failed", [0, 40])


@pytest.mark.first_case
@pytest.mark.parametrize("progress", ["step", "sleep", "snooze"])
def test_progress_restarts_the_period(service, progress):
    def main(ctx):
        if len(service.minutes) < 2:
            service()
        if progress == "step":
            do("step")
        elif progress == "sleep":
            ctx.sleep("rest", "2h")
        elif len(done) < 2:
            done.append("poll")
            ctx.snooze("1h")
        service()

    handle = run(main, **HOUR)
    start = 50 if progress == "step" else 170
    assert (handle.state, service.minutes) == ("failed", [0, 25, *(start + minute for minute in ATTEMPTS)])
    assert len(client.get_steps(handle.id)) <= 1


def test_job_with_work_to_undo_freezes_and_gets_a_new_period(service):
    def main():
        charge()
        service()

    handle = run(main, max_attempts=10, **HOUR)
    assert (handle.state, service.minutes, done) == ("paused", ATTEMPTS, ["charge"])
    assert (unfreeze(handle), service.minutes[4:]) == ("paused", [60 + minute for minute in ATTEMPTS])


def test_outage_before_a_recorded_step_is_retried_for_the_period(service):
    def main():
        service()
        do("first")
        raise ConnectionError

    service.errors.append(None)
    handle = programs.start(main, max_attempts=2, **HOUR)
    with pytest.raises(ConnectionError):
        drain(with_scheduled=True)
    assert (handle.refresh().state, service.minutes) == ("paused", ATTEMPTS)


def test_crashes_count_against_max_attempts(service):
    service.errors += [ConnectionError, ProcessDied, ConnectionError, ProcessDied, ProcessDied]
    handle = run(lambda: service(), retry_for="1d", backoff=[60])
    assert (handle.state, len(service.minutes)) == ("failed", 5)


@pytest.mark.parametrize("crash", ["process", "lease"])
def test_crash_does_not_restart_the_period(service, clock, crash):
    def main():
        if len(service.minutes) == 1 and crash == "lease":
            clock.advance(conf.worker_options().lease_ttl * 2)
            service.errors.append(LeaseLost)
        service()

    service.errors += [ConnectionError, ProcessDied] if crash == "process" else []
    handle = run(main, **HOUR)
    assert (handle.state, service.minutes[-1]) == ("failed", 60)
    assert "failing_since" not in handle.job.errors[1]


def test_mismatches_count_against_max_attempts():
    def main():
        do("first")
        raise ConnectionError

    handle = programs.start(main, **HOUR)
    deploy(lambda: do("changed"), **HOUR)
    with pytest.raises(StepMismatch):
        drain(with_scheduled=True)
    assert (handle.refresh().state, len(handle.job.errors)) == ("paused", 4)


@step(max_attempts=1)
def release():
    done.append("release")
    raise ConnectionError


@step(undo=release)
def reserve():
    pass


@pytest.mark.release
def test_cleanup_keeps_its_attempts():
    def main(ctx):
        reserve()
        ctx.fail("Sold out.")

    run(main, retry_for=1)
    assert len(done) == conf.get().max_attempts
