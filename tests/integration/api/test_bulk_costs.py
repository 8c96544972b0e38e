"""Stopping, replacing and erasing many jobs takes work in proportion to their number, and shares transactions."""

from dataclasses import replace
from io import StringIO
from unittest import mock

import pytest
from django.core.management import call_command

from django_belay import Unique, bulk, client, job, step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel
from django_belay.db import storage_for_client
from django_belay.engine.supervisor.overdue import OverdueScanner
from django_belay.exceptions import StorageError
from django_belay.records import succession
from django_belay.storage.base import writes
from django_belay.storage.base.erasure import erase
from django_belay.testing import drain, override_belay
from django_belay.testing._drain import _Drain
from tests.integration.api import programs
from tests.integration.api.programs import done

clock = programs.clock
COUNT = 12


@step
def unindex(result):
    done.append(f"unindex {result}")


@step(undo=unindex)
def index(version):
    done.append(f"index {version}")
    return version


@job(kind="costs.upload", unique=Unique("document", replace=True))
def upload(ctx, version):
    index(version)
    ctx.wait_signal("go")


@job(kind="costs.give_up")
def give_up(job_id, error):
    done.append(job_id)


@job(kind="costs.page", queue="pages", deadline="1m", on_failure=give_up)
def page(): ...


@job(kind="costs.book")
def book(ctx):
    ctx.map_children("pages", page, [{}] * COUNT)


@job(kind="costs.scan", max_attempts=1)
def scan(number):
    raise ConnectionError(f"Cannot read page {number}.")


@job(kind="costs.scan_all")
def scan_all(ctx):
    ctx.map_children("scans", scan, [{"number": number} for number in range(COUNT)], return_exceptions=True)


def spy_on(monkeypatch, owner, name):
    """Return a list that gets the arguments and the result of each call."""
    calls, function = [], getattr(owner, name)

    def spy(*args):
        calls.append((args, function(*args)))
        return calls[-1][1]

    monkeypatch.setattr(owner, name, spy)
    return calls


def scan_overdue(clock):
    storage = storage_for_client().storage
    services = _Drain(storage, None, limit=0, raise_failures=False, interrupt=False)._services
    clock.advance(60)
    return OverdueScanner(services).scan(clock.now())


def test_queued_jobs_that_are_overdue_are_cancelled_together(clock, monkeypatch):
    ids = [page.enqueue().id for _ in range(COUNT)]
    calls = spy_on(monkeypatch, writes, "control")
    scan_overdue(clock)
    assert len(calls) == 1
    drain()
    assert done == ids


def test_job_that_cannot_be_cancelled_does_not_hold_up_its_batch(clock, monkeypatch):
    bad, *ids = (page.enqueue().id for _ in range(3))
    control = writes.control

    def refuse(storage, action, job_ids, now):
        if isinstance(action, Cancel) and bad in job_ids:
            raise StorageError("unreadable")
        return control(storage, action, job_ids, now)

    monkeypatch.setattr(writes, "control", refuse)
    scan_overdue(clock)
    assert [client.get(pk).job.state for pk in (bad, *ids)] == ["ready", "cancelled", "cancelled"]


@pytest.mark.release
@pytest.mark.postgres
def test_burst_of_calls_searches_the_history_of_its_key_once(monkeypatch):
    upload.enqueue(0)
    drain()
    calls = spy_on(monkeypatch, succession, "needs_earlier")
    for version in range(1, COUNT + 1):
        upload.enqueue(version)
    assert calls
    assert sum(searches for _, searches in calls) <= 1
    drain()
    assert done == ["index 0", "unindex 0", f"index {COUNT}"]


def test_call_searches_again_if_the_waiting_one_was_retried():
    """While that one was cancelled, another job may have had the key."""
    upload.enqueue(0)
    drain()
    handle = upload.enqueue(1)
    call = replace(handle.refresh().job, unique_mode=None)
    assert not succession.needs_earlier([handle.job, call], None)
    handle.cancel()
    assert handle.retry().state == "held"
    assert succession.needs_earlier([handle.refresh().job, call], None)


@pytest.mark.postgres
def test_erasing_a_child_does_not_read_the_list_of_its_siblings(monkeypatch):
    parent = book.enqueue()
    drain("default")
    parent.cancel(tree=True)
    calls = spy_on(monkeypatch, envelope, "decode_or_opaque")
    assert sum(map(bool, bulk.erase_payload(bulk.where(kind=page.kind)))) == COUNT
    assert sum(isinstance(value, list) and len(value) == COUNT for _, value in calls) < COUNT


@pytest.mark.postgres
def test_frozen_jobs_are_unfrozen_together(monkeypatch):
    page.enqueue_many([{}] * COUNT)
    bulk.freeze(bulk.where(kind=page.kind))
    calls = spy_on(monkeypatch, type(storage_for_client().storage), "_apply_action")
    assert [result.state for result in bulk.unfreeze(bulk.where(kind=page.kind))] == ["ready"] * COUNT
    assert len(calls) == 1


@pytest.mark.release
def test_erasing_a_child_does_not_rewrite_the_recorded_errors_of_its_siblings():
    parent = scan_all.enqueue()
    drain()
    child = client.list_jobs(kind=scan.kind)[0]
    assert client.erase_payload(child.id)
    stored = b"".join(one.value or b"" for one in storage_for_client().storage.get_steps(parent.id))
    assert [f"page {number}.".encode() in stored for number in (0, COUNT - 1)] == [True, False]


def test_erasures_are_sent_in_short_requests(clock):
    """The journal's owner answers no other process during a request."""
    page.enqueue_many([{}] * 60)
    ids = [result.job_id for result in bulk.cancel(bulk.where(kind=page.kind))]
    storage = mock.Mock(wraps=storage_for_client().storage)
    assert [result.job_id for result in erase(storage, ids, clock.now()) if result.done] == ids
    assert [len(call.args[1]) for call in storage.control.call_args_list] == [25, 25, 10]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_tagging_shows_its_progress_on_a_terminal(is_terminal):
    scan.enqueue_many([{"number": number} for number in range(COUNT)])
    errors = StringIO()
    errors.isatty = lambda: is_terminal
    with override_belay(TAGS=["number"]):
        call_command("belay_jobs", "tag", "--dry-run", stdout=StringIO(), stderr=errors)
    assert (f"100% {COUNT} of {COUNT} jobs\n" in errors.getvalue()) == is_terminal
