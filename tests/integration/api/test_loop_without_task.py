"""Synchronous code while an event loop is running but no task is, as under Playwright's synchronous API."""

import asyncio
from contextlib import closing, contextmanager

from django_belay import current_step, step
from tests.integration.api.programs import clock, do, done, fail_once, finish, start  # noqa: F401 - a fixture


@contextmanager
def loop_without_task():
    with closing(asyncio.new_event_loop()) as loop:
        asyncio._set_running_loop(loop)
        try:
            yield
        finally:
            asyncio._set_running_loop(None)


@step
def pay():
    done.append(current_step().idempotency_key)
    fail_once()


def test_steps_run_and_a_retry_keeps_its_key(monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")

    def main():
        with loop_without_task():
            do("open")
            pay()

    assert finish(start(main, freeze_on_error=True)) == "succeeded"
    assert done == ["open", done[1], done[1]]
