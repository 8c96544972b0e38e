"""Event streams yield all of a job's events and stop when the job finishes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connections

from django_belay import streams
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.exceptions import InvalidInput, JobNotFound, ResultTimeout
from django_belay.handles import JobHandle
from django_belay.models import Job
from django_belay.streams import astream_events, pages, stream_events
from tests.app import jobs
from tests.integration.manual_worker import run, storage

pytestmark = pytest.mark.django_db
committed = pytest.mark.django_db(transaction=True)


def emit(job: JobHandle, *payloads: Any) -> None:
    for payload in payloads:
        storage().append_event(job.id, payload, now=datetime.now(UTC))


def payloads(events: Any) -> list[Any]:
    return [event.payload for event in events]


async def collect(job: JobHandle | int, **options: Any) -> list[Any]:
    return [event.payload async for event in astream_events(job, **options)]


@pytest.mark.postgres
def test_stream_does_not_follow_a_later_job_with_the_same_id() -> None:
    job = jobs.echo.enqueue(1)
    stream = pages(job, poll=0.001)
    assert next(stream).events == []
    cursor = connections["default"].cursor()
    cursor.execute("UPDATE belay_jobs SET inserted_at = inserted_at + '5 s'")
    emit(job, "another user's")
    assert next(stream).events == []
    run(Succeeded())
    with pytest.raises(JobNotFound):
        next(stream)


def test_stream_of_finished_job() -> None:
    job = jobs.echo.enqueue(1)
    emit(job, 1, 2, 3)
    run(Failed(error={"error": "boom"}))
    assert payloads(stream_events(job)) == [1, 2, 3]
    assert payloads(stream_events(job.id, after=2)) == [3]
    assert payloads(stream_events(job, after=3)) == []
    assert async_to_sync(collect)(job) == [1, 2, 3]
    assert async_to_sync(collect)(job, after=2) == [3]


def test_full_pages_are_read_without_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "PAGE", 2)
    job = jobs.echo.enqueue(1)
    emit(job, *range(6))
    run(Succeeded())
    # With timeout=0, any wait between pages would raise.
    assert payloads(stream_events(job, timeout=0)) == list(range(6))
    assert async_to_sync(collect)(job, timeout=0) == list(range(6))


@pytest.mark.parametrize(
    "read_payloads", [lambda job: payloads(stream_events(job)), lambda job: async_to_sync(collect)(job)]
)
@pytest.mark.needs_owner
def test_event_emitted_just_before_finish_is_not_lost(
    monkeypatch: pytest.MonkeyPatch, read_payloads: Callable[[JobHandle], list[Any]]
) -> None:
    job = jobs.echo.enqueue(1)
    emit(job, "first")
    backend = type(storage())
    read = backend.list_events

    def read_then_finish(self: Any, *args: Any, **kwargs: Any) -> Any:
        events = read(self, *args, **kwargs)
        if job.refresh().state == "ready":
            emit(job, "last")
            run(Succeeded())
        return events

    monkeypatch.setattr(backend, "list_events", read_then_finish)
    assert read_payloads(job) == ["first", "last"]


def test_stream_times_out_after_existing_events() -> None:
    job = jobs.echo.enqueue(1)
    emit(job, 1)
    stream = stream_events(job, timeout=0)
    assert next(stream).payload == 1
    with pytest.raises(ResultTimeout, match="did not finish within 0 s") as caught:
        next(stream)
    assert caught.value.job_id == job.id
    with pytest.raises(ResultTimeout):
        async_to_sync(collect)(job, timeout=0.001)


@pytest.mark.parametrize(
    ("options", "path"),
    [
        ({"after": -1}, "after"),
        ({"after": "2"}, "after"),
        ({"timeout": -1}, "timeout"),
        ({"timeout": "soon"}, "timeout"),
        ({"poll": 0}, "poll"),
    ],
)
def test_invalid_arguments_are_rejected_before_iteration(options: dict[str, Any], path: str) -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(InvalidInput, match=path):
        stream_events(job, **options)
    with pytest.raises(InvalidInput, match="job id"):
        stream_events("seven")


@pytest.mark.postgres
def test_missing_job_raises() -> None:
    with pytest.raises(JobNotFound):
        next(stream_events(2**40))
    job = jobs.echo.enqueue(1)
    stream = pages(job, poll=0.001)
    next(stream)
    Job._base_manager.filter(pk=job.id)._raw_delete(using="default")
    with pytest.raises(JobNotFound):
        next(stream)


def test_empty_pages_are_yielded() -> None:
    job = jobs.echo.enqueue(1)
    stream = pages(job, poll=0.001)
    assert [(page.events, page.state, page.is_last) for page in (next(stream), next(stream))] == [
        ([], "ready", False)
    ] * 2
    stream.close()


@committed
@pytest.mark.parametrize("is_async", [False, True])
def test_events_are_yielded_as_they_are_emitted(is_async: bool) -> None:
    job = jobs.echo.enqueue(1)
    count = 5
    seen = [threading.Event() for _ in range(count)]

    def work() -> None:
        try:
            for number in range(count):
                emit(job, number)
                assert seen[number].wait(20)  # Wait for the reader before emitting the next event.
            run(Succeeded())
        finally:
            connections.close_all()

    async def follow() -> list[Any]:
        events = []
        async for event in astream_events(job, timeout=60, poll=0.02):
            events.append(event.payload)
            seen[event.payload].set()
        return events

    worker = threading.Thread(target=work)
    worker.start()
    try:
        if is_async:
            assert async_to_sync(follow)() == list(range(count))
        else:
            events = []
            for event in stream_events(job, timeout=60, poll=0.02):
                events.append(event.payload)
                seen[event.payload].set()
            assert events == list(range(count))
    finally:
        worker.join(30)
    assert not worker.is_alive()
