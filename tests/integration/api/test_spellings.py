"""Every function that takes a duration or a job ID accepts the same spellings."""

from datetime import timedelta

import pytest

from django_belay import Chunk, Debounce, Unique, approvals, bulk, client, get_job, job, list_jobs, queues
from django_belay.exceptions import ConfigurationError, InvalidInput, InvalidQueue, ResultTimeout, RetryAfter
from django_belay.streams import stream_events
from django_belay.testing import drain, simulated_time
from django_belay.workflows import Workflow
from tests.app import jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

FIVE_MINUTES = timedelta(minutes=5)
spellings = pytest.mark.parametrize("duration", [300, "5m", FIVE_MINUTES], ids=repr)


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


def define(function, **options):
    return job(kind="spellings.work", **options)(function)


def fail(error):
    raise error


@spellings
def test_options(duration):
    options = define(
        lambda items: None,
        timeout=duration,
        expires=duration,
        backoff=[duration],
        unique=Unique(within=duration),
        chunk=Chunk(gather=duration),
    ).options
    assert (options.timeout, options.expires, options.backoff) == (300, 300, (300,))
    assert (options.unique.within, options.chunk.gather) == (FIVE_MINUTES, 300)


@spellings
def test_delays(clock, duration):
    rescheduled, in_bulk = jobs.echo.enqueue(0), jobs.echo.enqueue(0)
    rescheduled.reschedule(duration)
    list(bulk.reschedule(bulk.where(ids=[in_bulk.id]), duration))
    handles = [
        rescheduled,
        in_bulk,
        jobs.echo.using(run_after=duration).enqueue(1),
        jobs.echo.using(debounce=duration).enqueue(2),
        jobs.echo.using(debounce=Debounce(duration, max_delay=duration)).enqueue(3),
    ]
    assert {handle.refresh().job.ready_at for handle in handles} == {clock.advance(duration)}


@pytest.mark.parametrize(
    ("function", "options"),
    [
        pytest.param(lambda ctx: ctx.sleep("nap", "5m"), {}, id="sleep"),
        pytest.param(lambda ctx: ctx.snooze("5m"), {}, id="snooze"),
        pytest.param(lambda ctx: ctx.wait_signal("go", timeout="5m"), {}, id="signal"),
        pytest.param(lambda ctx: ctx.receive(timeout="5m"), {}, id="message"),
        pytest.param(lambda: approvals.request("Ship?", timeout="5m"), {}, id="approval"),
        pytest.param(lambda: fail(RetryAfter("5m")), {}, id="RetryAfter"),
        pytest.param(lambda: fail(OSError()), {"backoff": lambda attempt: "5m"}, id="backoff"),
        pytest.param(lambda ctx, items: ctx.snooze("5m"), {"chunk": Chunk(size=1)}, id="chunk"),
    ],
)
def test_waits(clock, function, options):
    handle = define(function, **options).enqueue()
    drain()
    assert handle.refresh().job.ready_at == clock.now() + FIVE_MINUTES


@pytest.mark.parametrize("timeout", [0.001, "1ms", timedelta(milliseconds=1)], ids=repr)
def test_timeouts(timeout):
    handle = jobs.echo.enqueue(1)
    workflow = Workflow()
    workflow.add("first", jobs.echo, 1)
    for wait in (
        handle.result,
        workflow.enqueue().wait,
        lambda timeout: list(stream_events(handle, timeout=timeout)),
    ):
        with pytest.raises(ResultTimeout, match=r"within 0\.001 s"):
            wait(timeout)


@spellings
def test_rate_period(duration):
    assert queues.check("mail", {"rate": {"allowed": 1, "period": duration}})["rate"]["period"] == 300
    with pytest.raises(InvalidQueue, match="period"):
        queues.check("mail", {"rate": {"allowed": 1, "period": "soon"}})


@pytest.mark.parametrize("timestamp", [1_800_000_000, 1.8e12, "1800000000"])
def test_timestamp_is_not_a_delay(timestamp):
    with pytest.raises(ConfigurationError, match=r"run_after is .* Unix timestamp"):
        jobs.echo.using(run_after=timestamp)
    with pytest.raises(InvalidInput, match="Unix timestamp"):
        client.reschedule(1, timestamp)


@pytest.mark.parametrize("value", ["soon", "", "1M", True, float("nan"), 10**400, [60]], ids="{!r:.9}".format)
def test_invalid_delay(value):
    with pytest.raises(ConfigurationError, match=r'run_after must be .* such as "5m"'):
        jobs.echo.using(run_after=value)


@pytest.mark.parametrize("template", ["{}", " #{}\n"])
def test_job_id_as_text(template):
    handle = jobs.echo.enqueue(1)
    text = template.format(handle.id)
    assert get_job(text).id == client.get_row(text).id == handle.id
    assert [found.id for found in list_jobs(ids=[text])] == [handle.id]
    assert bulk.where(parent_id=text, before_id=text) == bulk.where(parent_id=handle.id, before_id=handle.id)
    assert client.get_events(text) == client.get_steps(text) == approvals.pending(text) == []
    client.steer(text, "left")
    assert [signal.payload for signal in handle.signals()] == ["left"]
    assert client.cancel(text).job_id == client.retry(text).job_id == handle.id
    drain()
    assert client.await_result(text) == handle.result()
    assert list(stream_events(text)) == []
    assert client.fork(text).id != handle.id


@pytest.mark.parametrize("value", ["", "abc", "0", "-1", "1.5", "1 2", "123,123", "9" * 20, True])
def test_invalid_job_id(value):
    with pytest.raises(InvalidInput, match="job id"):
        get_job(value)


def test_text_is_not_a_list_of_ids():
    with pytest.raises(InvalidInput, match="list of job IDs"):
        list_jobs(ids="123")


def test_digits_remain_a_unique_key_or_a_scope():
    first = jobs.echo.enqueue(1)
    second = jobs.echo.using(unique=str(first.id)).enqueue(2)
    assert client.find(str(first.id)).id == second.id
    client.signal(str(first.id), "go")
    assert first.signals() == []
