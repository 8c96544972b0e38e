"""Middleware runs a job once, whether or not it agrees with the job about awaitables."""

import asyncio
import inspect
from functools import partial

import pytest

from django_belay import Chunk
from django_belay.contract import envelope
from django_belay.engine.execution.middleware import is_async_capable
from tests.behaviour.workbench import Workbench


async def await_it(awaitable):
    return await awaitable


def plain(context, call_next):
    return call_next(context)


def branching(context, call_next):
    result = call_next(context)
    return await_it(result) if inspect.isawaitable(result) else result


def wrapping(context, call_next):
    return await_it(call_next(context))


def limiting(context, call_next):
    return asyncio.wait_for(call_next(context), 60)


async def awaiting(context, call_next):
    return await call_next(context)


def nested(context, call_next):
    return awaiting(context, call_next)


def naming(context, call_next):
    asyncio.current_task().set_name(context.kind)
    return call_next(context)


class Awaiting:
    async def __call__(self, context, call_next):
        return await call_next(context)


class Marked:
    def __init__(self, handler, async_capable=True):
        self.handler, self.async_capable = handler, async_capable

    def __call__(self, context, call_next):
        return self.handler(context, call_next)


@pytest.fixture
def run(store, clock):
    """Return a function that makes one attempt, and returns the job's row and the number of its runs."""

    def run(kind, *middleware):
        runs = []

        def sync_job():
            runs.append(None)
            return "done"

        async def async_job():
            return sync_job()

        def chunk_job(items: list[dict]):
            return [sync_job()]

        bench = Workbench(store, clock, middleware=middleware)
        function = {"sync": sync_job, "async": async_job, "chunk": chunk_job}[kind]
        bench.define(function, chunk=Chunk(size=1) if kind == "chunk" else None)
        bench.add()
        return bench.run(), len(runs)

    return run


def test_only_coroutine_functions_and_marked_middleware_are_async_capable():
    capable = [awaiting, partial(awaiting), Awaiting(), Awaiting().__call__, partial(Marked(plain))]
    others = [plain, wrapping, nested, partial(branching), Marked(awaiting, async_capable=False)]
    assert list(filter(is_async_capable, capable + others)) == capable


@pytest.mark.parametrize(
    ("kind", "middleware"),
    [
        ("async", [branching]),
        ("async", [nested]),
        ("async", [nested, plain, awaiting, plain]),
        ("async", [Marked(wrapping), Marked(limiting), Marked(naming)]),
        ("sync", [Marked(branching)]),
    ],
)
def test_middleware_that_suits_the_job_runs_it(run, caplog, kind, middleware):
    job, runs = run(kind, *middleware)
    assert (job.state, envelope.decode(job.result), runs) == ("succeeded", "done", 1)
    assert "awaitable" not in caplog.text


@pytest.mark.parametrize("kind", ["sync", "async", "chunk"])
@pytest.mark.parametrize("handler", [wrapping, limiting])
def test_job_keeps_its_result_if_middleware_takes_it_for_an_awaitable(run, caplog, kind, handler):
    job, runs = run(kind, plain, handler)
    assert (job.state, envelope.decode(job.result), runs) == ("succeeded", "done", 1)
    [record] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert f"{__name__}.{handler.__name__} returned an awaitable" in record.getMessage()


def test_awaitable_that_synchronous_middleware_returns_for_an_async_job_is_awaited(run):
    async def audit(result):
        return f"{result}, audited"

    job, runs = run("async", lambda context, call_next: audit(call_next(context)))
    assert (envelope.decode(job.result), runs) == ("done, audited", 1)


@pytest.mark.parametrize("kind", ["sync", "chunk"])
@pytest.mark.parametrize("handler", [awaiting, nested])
def test_synchronous_job_is_retried_if_middleware_would_only_call_it_when_awaited(run, kind, handler):
    job, runs = run(kind, plain, handler)
    assert (job.state, runs) == ("ready", 0)
    assert f"{__name__}.{handler.__name__} returned an awaitable" in job.errors[0]["error"]


def test_unmarked_middleware_that_needs_the_event_loop_fails_before_the_job_runs(run):
    job, runs = run("async", naming)
    assert (job.state, runs) == ("ready", 0)
    assert "no running event loop" in job.errors[0]["error"]
