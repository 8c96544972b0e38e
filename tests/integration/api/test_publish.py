"""Publishing a job's current state, and reading it from handles, streams and the admin."""

import asyncio
import itertools

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.urls import reverse

from django_belay import client, current_context, get_job, job, step
from django_belay.inspection.waiting import wait_for_index
from django_belay.streams import pages
from django_belay.testing import drain, override_belay, simulated_time
from tests.admin.helpers import user_with
from tests.integration.contrib.sse_helpers import parse, stream

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"publish.job{n}" for n in itertools.count())


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


def start(function, **options):
    return job(kind=next(kinds), backoff=[1], **options)(function).enqueue()


def run(function, **options):
    handle = start(function, **options)
    drain(with_scheduled=True)
    return handle.refresh()


@pytest.mark.first_case
@pytest.mark.parametrize("is_async", [False, True])
def test_resume_does_not_move_the_value_backwards(is_async):
    seen = []

    def main(ctx):
        for number in range(3):
            ctx.publish(number)
            seen.append(get_job(ctx.id).published())
            ctx.sleep("nap", 5)
        ctx.publish({"done": True})

    async def amain(ctx):
        for number in range(3):
            await ctx.publish(number)
            seen.append(await sync_to_async(lambda: get_job(ctx.id).published())())
            await ctx.sleep("nap", 5)
        await ctx.publish({"done": True})

    handle = start(amain if is_async else main)
    assert handle.published() is None
    drain(with_scheduled=True)
    assert seen == [0, 0, 1, 1, 1, 2, 2, 2, 2]
    assert async_to_sync(handle.apublished)() == {"done": True}
    assert handle.replay().agrees


def test_concurrent_tasks_do_not_move_the_value_backwards():
    seen = []

    async def main(ctx):
        done = []

        async def task(number):
            await ctx.sleep(f"nap{number}", number)
            done.append(number)
            await ctx.publish(len(done))
            seen.append(await handle.apublished())

        await asyncio.gather(task(1), task(2), task(3))
        await ctx.sleep("end", 5)

    handle = start(main)
    drain(with_scheduled=True)
    assert seen == sorted(seen)
    assert set(seen) == {1, 2, 3}


def test_retry_publishes_the_value_that_the_failed_attempt_missed():
    def main(ctx):
        ctx.publish("started")
        ctx.step("work", list)
        if ctx.attempt == 1:
            raise ValueError
        ctx.publish("worked")

    assert run(main).published() == "worked"


def test_value_from_a_finished_step_is_not_replaced_by_an_earlier_one():
    @step(name="work")
    def work() -> None:
        current_context().publish(100)

    def main(ctx):
        ctx.publish(0)
        work()
        ctx.sleep("nap", 5)

    assert run(main).published() == 100


def test_fork_publishes_its_own_value():
    def main(ctx):
        ctx.publish("started")
        ctx.step("work", list)
        ctx.publish("worked")
        ctx.step("more", list)

    fork = run(main).fork()
    drain()
    assert fork.published() == "worked"


def test_value_is_published_although_a_recorded_step_is_no_longer_called():
    def main(ctx):
        ctx.publish(ctx.attempt)
        if ctx.attempt == 1:
            ctx.step("work", list)
            raise ValueError

    assert run(main).published() == 2


@pytest.mark.parametrize(
    ("value", "error"), [("x" * 2000, "PayloadTooLarge"), (object(), "InvalidInput")], ids=["large", "object"]
)
def test_invalid_value_keeps_the_previous_one(value, error):
    with override_belay(MAX_SIGNAL_BYTES=1024):
        handle = run(lambda ctx: [ctx.publish(1), ctx.publish(value)], max_attempts=1)
    assert handle.job.errors[0]["type"].endswith(error)
    assert handle.published() == 1


def test_erasing_removes_the_value():
    handle = run(lambda ctx: ctx.publish("secret"))
    handle.erase_payload()
    assert handle.published() is None


def test_stream_reports_each_change_once():
    def main(ctx):
        ctx.publish(1)
        ctx.wait_signal("go")
        ctx.publish(None)

    handle = run(main)
    reader = pages(handle, poll=0.001, published=True)
    assert next(reader).published.payload == 1
    assert next(reader).published is None
    handle.signal("go")
    drain()
    assert [page.published.payload for page in reader] == [None]


def test_view_sends_the_value_only_on_request():
    handle = run(lambda ctx: ctx.publish({"done": 3}))
    frame = {"event": "published", "data": '{"done":3}'}
    assert parse(stream(handle, published=True))[1] == frame
    assert frame not in parse(stream(handle))


@pytest.mark.parametrize("page", ["change", "progress"])
def test_admin_shows_the_value_with_the_payload_permission(admin_client, page):
    handle = run(lambda ctx: [ctx.publish("<b>halfway"), ctx.wait_signal("go")])
    for number in range(51):
        handle.signal(f"other{number}")
    wait_for_index()
    url = reverse(f"admin:belay_job_{page}", args=[handle.id])
    text = admin_client.get(url).content.decode()
    assert "Published value" in text
    assert text.count("&lt;b&gt;halfway") == 1
    assert "$state" not in text
    assert "halfway" not in user_with("view_job").get(url).content.decode()


def test_admin_shows_the_value_across_continuations(admin_client):
    def count(ctx, number: int = 0):
        if number < 2:
            ctx.publish(f"<b>{number}")
            ctx.continue_as_new(number=number + 1)

    first, viewer = run(count), user_with("view_job")
    wait_for_index()
    for job_id, number in (first.id, 0), (client.find(first.id).id, 1):
        url = reverse("admin:belay_job_change", args=[job_id])
        text = admin_client.get(url).content.decode()
        assert f"&lt;b&gt;{number}" in text.partition("Published value")[2].partition("Input")[0]
        assert "&lt;b&gt;" not in viewer.get(url).content.decode()
