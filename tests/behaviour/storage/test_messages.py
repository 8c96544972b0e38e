"""Queueing, taking and reconciling messages, and continuing a job under its address."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from itertools import count
from typing import Any

import pytest

from django_belay.contract.actions import Cancel, Erase
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import Awaiting, Failed
from django_belay.records.messages import Inbox
from django_belay.records.reserved import INBOX_SCOPE, MESSAGE_SIGNAL, RECEIPT_SCOPE
from django_belay.storage.base import Applied, NewStep, Stale, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add_running, claim, claim_one
from tests.behaviour.storage.messages_helpers import continue_job
from tests.integration.workers import eventually

KEY: dict[str, Any] = {"unique_key": "chat", "unique_mode": "incomplete"}
START = NewJob(kind="k", input={"room": 7}, **KEY)
ANYONE = Inbox("chat")
# The IDs descend, so that they cannot be what orders the messages.
ids = (f"{n:032x}" for n in count(16**32 - 1, -1))
steps = (NewStep(name=f"step{n}", value=b"1") for n in count())


def put(store: Storage, clock: SimClock, inbox: Inbox, payload: Any, **options: Any) -> Any:
    return store.put_message(inbox, next(ids), payload, now=clock.now(), **options)


def receive(store: Storage, clock: SimClock, job: Job) -> Iterator[Any]:
    while message := store.find_message(Inbox.of(job)):
        assert store.take_message(Lease.from_job(job), message.name, next(steps), now=clock.now())
        yield message.payload["payload"]


def unread(store: Storage) -> list[Any]:
    return sorted(signal.payload["payload"] for signal in store.list_signals(INBOX_SCOPE))


def park(store: Storage, clock: SimClock, job: Job) -> Any:
    scope = Inbox.of(job).scope
    return ack_job(store, clock, job, Awaiting(scope=scope, name=MESSAGE_SIGNAL, read_scopes=(scope,)))


def test_messages_keep_their_order_when_the_clock_goes_back(store: Storage, clock: SimClock) -> None:
    job, other = add_running(store, clock, 2)
    put(store, clock, Inbox.of(other), "other")
    for n in range(11):
        store.put_message(Inbox.of(job), next(ids), n, now=clock.now() - timedelta(seconds=n))
    assert list(receive(store, clock, job)) == list(range(11))
    assert unread(store) == ["other"]


def test_message_is_taken_once_and_only_under_the_lease(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    put(store, clock, Inbox.of(job), 1)
    put(store, clock, Inbox.of(job), 2)
    first, second = (signal.name for signal in store.list_signals(INBOX_SCOPE))
    lease, step, now = Lease.from_job(job), next(steps), clock.now()
    assert not store.take_message(Lease(job.id, job.attempt, "other"), first, step, now=now)
    assert store.take_message(lease, first, step, now=now)
    assert not store.take_message(lease, first, next(steps), now=now)
    assert not store.take_message(lease, second, step, now=now)
    assert ([recorded.name for recorded in store.get_steps(job.id)], unread(store)) == ([step.name], [2])


def test_wake_up_signal_lasts_until_the_inbox_is_empty(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    put(store, clock, Inbox.of(job), 1)
    assert store.find_message(Inbox.of(job))
    assert park(store, clock, job).state == "ready"
    job = claim_one(store, clock, queue="running")
    assert list(receive(store, clock, job)) == [1]
    assert park(store, clock, job).state == "awaiting"
    put(store, clock, Inbox.of(job), 2)
    assert store.get_job(job.id).state == "ready"


def test_reader_keeps_the_wake_up_of_a_message_that_it_cannot_see(
    store: Storage, clock: SimClock, connection: Any
) -> None:
    inbox = Inbox.of_id(1)
    store.put_signal(inbox.scope, MESSAGE_SIGNAL, None, now=clock.now())
    blocked = "SELECT 1 FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor(1) as pool:
        with connection.transaction():
            connection.execute("UPDATE belay_signals SET inserted_at = inserted_at + interval '1 ms'")
            found = pool.submit(store.find_message, inbox)
            eventually(lambda: connection.execute(blocked).fetchall())
        assert found.result() is None
    assert store.find_signal([inbox.scope], MESSAGE_SIGNAL)


def test_sweeper_sends_a_lost_wake_up(store: Storage, clock: SimClock, connection: Any) -> None:
    *lost, idle = add_running(store, clock, 3) + add_running(store, clock, **KEY)
    for job in (*lost, idle):
        park(store, clock, job)
        put(store, clock, Inbox.of(job) if job in lost else Inbox("chat", 999), 1, wake=False)
    assert [store.resettle_messages(now=clock.now()) for _ in range(2)] == [3, 0]
    assert [store.get_job(job.id).state for job in (*lost, idle)] == ["ready"] * 3 + ["awaiting"]


def test_known_key_neither_queues_nor_starts(store: Storage, clock: SimClock) -> None:
    def send() -> Any:
        return store.put_message(ANYONE, "a" * 32, 1, is_keyed=True, start=START, now=clock.now())

    assert [inserted.duplicate for inserted in send()] == [False]
    job = claim_one(store, clock)
    assert list(receive(store, clock, job)) == [1]
    ack_job(store, clock, job)
    assert (send(), unread(store), claim(store, clock)) == (None, [], [])


def test_each_unread_message_starts_at_most_one_job(store: Storage, clock: SimClock) -> None:
    for n in range(3):
        put(store, clock, ANYONE, n, start=START)
    assert store.resettle_messages(now=clock.now()) == 0
    for restarted in (1, 1, 0):
        job = claim_one(store, clock)
        assert job.input == {"room": 7}
        ack_job(store, clock, job)
        assert store.resettle_messages(address="other", now=clock.now()) == 0
        assert store.resettle_messages(now=clock.now()) == restarted
    assert unread(store) == [0, 1, 2]


def test_failed_job_keeps_the_messages_that_were_sent_to_it(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, **KEY)
    put(store, clock, Inbox.of(job), "job")
    put(store, clock, ANYONE, "key", start=START)
    ack_job(store, clock, job, Failed(error={"error": "no"}))
    assert store.resettle_messages(now=clock.now()) == 0
    put(store, clock, ANYONE, "later", start=START)
    assert list(receive(store, clock, claim_one(store, clock))) == ["key", "later"]
    assert unread(store) == ["job"]


@pytest.mark.parametrize("key", [{}, KEY])
def test_continuation_takes_over_the_address(store: Storage, clock: SimClock, key: dict[str, Any]) -> None:
    [first] = add_running(store, clock, **key)
    put(store, clock, Inbox.of(first), 1)
    job = first
    for _ in range(2):
        assert continue_job(store, clock, job) == Applied(job.id, "succeeded")
        job = claim_one(store, clock)
    assert continue_job(store, clock, first) == Stale(first.id)
    assert store.find_last_job(Inbox.of(first)) == job
    assert list(receive(store, clock, job)) == [1]
    ack_job(store, clock, job)
    add_running(store, clock, **KEY)
    assert store.find_last_job(Inbox.of(first)) == store.get_job(job.id)


def test_cancel_request_prevents_the_continuation(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, **KEY)
    store.control(Cancel(), [job.id], now=clock.now())
    assert continue_job(store, clock, job) == Applied(job.id, "cancelled")
    assert claim(store, clock) == []


def test_pruning_keeps_the_messages_of_unfinished_jobs(store: Storage, clock: SimClock) -> None:
    jobs = dict(zip(("plain", "continued", "finished"), add_running(store, clock, 3), strict=True))
    [jobs["former"]] = add_running(store, clock, **KEY)
    for name, job in jobs.items():
        put(store, clock, Inbox.of(job), name)
    continue_job(store, clock, jobs["continued"])
    ack_job(store, clock, jobs["finished"])
    ack_job(store, clock, jobs["former"])
    put(store, clock, ANYONE, "key", start=START, is_keyed=True)
    clock.advance(10)
    store.prune_signals(older_than=clock.now())
    assert (unread(store), store.list_signals(RECEIPT_SCOPE)) == (["continued", "key", "plain"], [])


@pytest.mark.parametrize("key", [{}, KEY])
def test_erasing_waits_for_the_last_link(store: Storage, clock: SimClock, key: dict[str, Any]) -> None:
    [first] = add_running(store, clock, **key)
    inbox = Inbox.of(first)
    put(store, clock, inbox, "secret")
    continue_job(store, clock, first)
    second = claim_one(store, clock)
    for name, job in (("a", first), ("f", second)):
        store.write_signal(RECEIPT_SCOPE, inbox.prefix + name, {"job": job.id, "reply": 1}, now=clock.now())
    store.control(Erase(), [first.id], now=clock.now())
    assert unread(store) == ["secret"]
    assert [bool(signal.payload) for signal in store.list_signals(RECEIPT_SCOPE)] == [True, True]
    ack_job(store, clock, second)
    store.control(Erase(), [second.id], now=clock.now())
    assert unread(store) == []
    assert not any(signal.payload for signal in store.list_signals(RECEIPT_SCOPE))


def test_message_for_an_unfinished_job_needs_no_transaction_to_start_one(
    postgres_store: PostgresStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    [holder] = postgres_store.insert_jobs([START], now=clock.now())
    monkeypatch.setattr(postgres_store.session, "transaction", lambda: pytest.fail("Unexpected transaction."))
    inserted = postgres_store.put_message(ANYONE, next(ids), 1, start=START, wake=False, now=clock.now())
    assert inserted == [replace(holder, duplicate=True)]
    assert postgres_store.find_message(ANYONE).payload["start"]["kind"] == START.kind
