"""Waiting in place with real workers and Django's database connections."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import approvals, client
from django_belay._api import parking
from django_belay.db import storage_for_client
from django_belay.records.reserved import IN_PLACE
from tests.app import long_jobs
from tests.integration.workers import eventually

pytestmark = pytest.mark.django_db(transaction=True)


def waits_in_place(handle):
    return storage_for_client().storage.find_signal([f"job:{handle.id}"], IN_PLACE)


@pytest.mark.release
def test_option_waits_in_place_except_in_a_transaction_or_for_an_approval(start_worker):
    Group.objects.create(name="waiting")
    start_worker()
    parking_cases = ["transaction", "manual transaction", "approval"]
    for case in long_jobs.CASES:
        handle = long_jobs.asks_to_stay.enqueue(case)
        eventually(lambda handle=handle: handle.refresh().state == "awaiting" or waits_in_place(handle))
        if case == "approval":
            approvals.approve(handle.id, by="test")
        else:
            handle.signal("go")
        assert handle.result(timeout=60) == (case not in parking_cases), case


@pytest.mark.postgres
def test_waiting_runs_give_their_connections_to_jobs_that_need_them(start_worker):
    start_worker(JOB_CONNECTIONS=2)
    first = long_jobs.asks_to_stay.enqueue("query")
    eventually(lambda: waits_in_place(first))
    handles = [first, *(long_jobs.asks_to_stay.enqueue("query") for _ in range(3))]
    eventually(
        lambda: all(handle.refresh().state == "awaiting" or waits_in_place(handle) for handle in handles)
    )
    eventually(lambda: sum(handle.refresh().state == "awaiting" for handle in handles) >= 2)


def test_actions_treat_a_job_that_waits_in_place_as_parked(start_worker, monkeypatch):
    monkeypatch.setattr(parking, "TIMEOUT_S", 60)
    handles = [long_jobs.waits.using(unique=f"key {n}").enqueue() for n in range(5)]
    start_worker()
    eventually(lambda: all(map(waits_in_place, handles)))
    cancelled, frozen, moved, rescheduled, deferred = (handle.id for handle in handles)
    assert client.cancel(cancelled).state == "cancelled"
    assert not long_jobs.waits.using(unique="key 0").enqueue().duplicate
    assert client.freeze(frozen).state == "paused"
    assert client.move(moved, queue="other").done
    assert client.reschedule(rescheduled, timedelta(0)).done
    assert client.await_result(rescheduled, timeout=60) == "timed out"
    with transaction.atomic():
        result = client.freeze(deferred)
    assert result.get().state == "paused"


def test_conversation_survives_a_kill_and_a_shutdown_while_it_waits_in_place(start_worker):
    handle, sent = long_jobs.chat.enqueue(), []

    def talk_until_it_stays():
        tokens = []
        while len(tokens) < 3 or len(set(tokens[-3:])) > 1:
            sent.append(len(sent))
            tokens.append(handle.send(sent[-1]).reply(timeout=60))

    worker = start_worker()
    talk_until_it_stays()
    worker.kill_all()
    worker = start_worker(SHUTDOWN_GRACE=600)
    talk_until_it_stays()
    worker.terminate()
    assert (worker.wait(), handle.refresh().state, len(handle.job.errors)) == (0, "awaiting", 1)
    start_worker()
    handle.send(None)
    assert handle.result(timeout=60) == sent
