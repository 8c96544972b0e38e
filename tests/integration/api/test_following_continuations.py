"""The ID of a job that has continued leads to its latest continuation."""

import itertools

import pytest
from django.db import transaction

from django_belay import client, job, streams
from django_belay.testing import drain

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

kinds = (f"continuations.job{n}" for n in itertools.count())


def count(ctx, number: int = 0):
    """Continue three times, and then wait for a signal."""
    if number == 3:
        return ctx.wait_signal("go"), ctx.steering()
    if number != 1:
        ctx.emit(f"{number}a")
        ctx.emit(f"{number}b")
        ctx.publish(number)
    return ctx.continue_as_new(number=number + 1)


@pytest.fixture
def first():
    handle = job(kind=next(kinds))(count).enqueue()
    drain()
    return handle


def test_signal_and_steer_reach_the_continuation(first):
    first.steer("left")
    assert first.signal("go", 1) == [client.find(first.id).id]
    drain()
    assert first.result(timeout=0) == [1, "left"]
    assert "go" in [signal.name for signal in first.signals()]
    assert "go" not in [signal.name for signal in client.signals(f"job:{first.id}")]


def test_signal_in_a_transaction_reaches_the_continuation(first):
    with transaction.atomic():
        first.signal("go", 1)
    drain()
    assert first.result(timeout=0) == [1, None]


def test_clear_signal_withdraws_from_the_continuation(first):
    client.find(first.id).steer("left")
    assert first.clear_signal("$steer") is True
    client.find(first.id).signal("go", 1)
    drain()
    assert first.result(timeout=0) == [1, None]


def test_stream_has_the_events_of_every_continuation_and_resumes_after_any(first):
    client.find(first.id).signal("go")
    drain()
    events = list(streams.stream_events(first, timeout=5))
    assert [event.payload for event in events] == ["0a", "0b", "2a", "2b"]
    for index, event in enumerate(events, 1):
        assert list(streams.stream_events(first, after=event.seq, timeout=5)) == events[index:]


def test_stream_stays_open_and_has_only_the_latest_published_value(first):
    for handle in (first, client.find(first.id)):
        pages = list(itertools.islice(streams.pages(handle, published=True, poll=0.001), 5))
        assert [page.published.payload for page in pages if page.published] == [2]
        assert (pages[-1].state, pages[-1].is_last) == ("awaiting", False)


def test_fork_of_a_continuation_is_not_part_of_its_series(first):
    fork = client.fork(client.find(first.id).id).refresh()
    assert fork.published() is None
    assert list(fork.job.meta) == ["$forked_from"]
