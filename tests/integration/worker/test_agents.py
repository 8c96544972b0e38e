"""Pydantic AI agents in real workers."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
from django.contrib.auth.models import Group

from django_belay.exceptions import BudgetExceeded, JobFailed
from django_belay.streams import stream_events
from tests import provider as replies
from tests.app import agent_jobs as jobs
from tests.app import openai_jobs
from tests.integration.workers import Site, StartWorker, Worker, eventually
from tests.provider import Provider, serve

pytestmark = pytest.mark.django_db(transaction=True)


def test_killed_agent_resumes_and_stops_at_its_budget(site: Site, start_worker: StartWorker) -> None:
    handles = {"sync": jobs.sync_agent.enqueue(), "async": jobs.async_agent.enqueue()}
    worker = start_worker(AUTODISCOVER="agent_jobs")
    for name in handles:
        site.started(name, 3)
    worker.kill_all()
    for name in handles:
        site.release(name)
    start_worker(AUTODISCOVER="agent_jobs")
    for name, handle in handles.items():
        with pytest.raises(BudgetExceeded):
            handle.result(timeout=60)
        # The third request was in progress, and therefore unrecorded, when the worker was killed.
        assert site.lines(f"{name}.started") == ["1", "2", "3", "3", "4", "5"]
        assert (handle.refresh().job.spent_usd_micros, handle.job.spent_tokens) == (50_000, 20_000)
        assert Group.objects.filter(name__startswith=name).count() == 4


def test_job_timeout_stops_run_sync(site: Site, start_worker: StartWorker) -> None:
    handle = jobs.hanging_agent.enqueue()
    start_worker(AUTODISCOVER="agent_jobs")
    with pytest.raises(JobFailed, match="timeout"):
        handle.result(timeout=60)
    assert site.lines("cleanup.started")


@pytest.fixture
def provider() -> Iterator[Provider]:
    with serve() as provider:
        yield provider


def test_text_is_streamed_during_a_request_and_restarts_after_a_kill(
    provider: Provider, start_worker: StartWorker
) -> None:
    provider.replies = [
        replies.error(429, retry_after=0),
        replies.completion_stream("First", " try", release := threading.Event()),
        replies.completion_stream("Second", " try"),
    ]
    handle = openai_jobs.answer.enqueue(url=provider.url)
    worker = start_worker(AUTODISCOVER="openai_jobs")
    texts: list[str] = []
    for event in stream_events(handle, timeout=120):
        texts[event.payload["index"] :] = [event.payload["text"]]
        if "".join(texts) == "First try":
            worker.kill_all()
            release.set()
            start_worker(AUTODISCOVER="openai_jobs")
    assert release.is_set()
    assert "".join(texts) == handle.result(timeout=0) == "Second try"
    assert (len(provider.requests), handle.refresh().job.spent_usd_micros) == (3, 2000)


def test_background_response_survives_a_deployment_and_a_kill(
    provider: Provider, start_worker: StartWorker
) -> None:
    hanging = replies.Reply([release := threading.Event()])
    provider.replies = [replies.background(), hanging, hanging, replies.background("Done.")]
    handle = openai_jobs.answer.enqueue(url=provider.url, background=True)
    for requests, stop in ((2, Worker.terminate), (3, Worker.kill_all)):
        worker = start_worker(AUTODISCOVER="openai_jobs", SHUTDOWN_GRACE=0.1)
        eventually(lambda requests=requests: len(provider.requests) == requests)
        stop(worker)
        worker.wait()
    release.set()
    start_worker(AUTODISCOVER="openai_jobs")
    assert handle.result(timeout=120) == handle.events()[-1].payload["text"] == "Done."
    assert provider.requests == ["POST /responses", *["GET /responses/resp_1"] * 3]
    assert (handle.refresh().job.spent_usd_micros, handle.job.spent_tokens) == (2000, 500)
