"""Signals whose transaction is still open when their job continues."""

import pytest

from django_belay.records.reserved import IN_TRANSIT
from django_belay.storage.postgres.statements import statement
from tests.behaviour.operations import ack_job, add_running, claim, make_awaiting
from tests.behaviour.scenarios import continue_job


def send(connection, name, job, now):
    params = {"scope": f"job:{job.id}", "name": "go", "payload": "1", "job_id": job.id, "workflow_id": None}
    connection.execute(statement(name), {**params, "to_job": True, "now": now})


def continue_twice(store, clock, job):
    for _ in range(2):
        clock.advance(1)
        continue_job(store, clock, job)
        [job] = claim(store, clock, queue=job.queue)
    ack_job(store, clock, job, make_awaiting(job, "go"))
    return job.id


@pytest.mark.parametrize("has_sender_died", [False, True])
def test_signal_wakes_the_latest_job(postgres_store, clock, connection, has_sender_died):
    store, sent_at = postgres_store, clock.now()
    [job] = add_running(store, clock)
    with connection.transaction():
        send(connection, "write_signal", job, sent_at)
        latest = continue_twice(store, clock, job)
        assert store.resettle_signals(now=clock.now()) == 0
    if has_sender_died:
        assert store.resettle_signals(now=clock.now()) == 1
    else:
        assert store.wake_awaiting(f"job:{job.id}", "go", now=clock.now()) == [latest]
    assert store.find_signal([f"job:{latest}"], "go").inserted_at == sent_at
    assert store.list_signals(IN_TRANSIT) == store.list_signals(f"job:{job.id}") == []


def test_signal_does_not_replace_a_later_one(postgres_store, clock, connection):
    [job] = add_running(store := postgres_store, clock)
    with connection.transaction():
        send(connection, "write_signal", job, clock.now())
        scope = f"job:{continue_twice(store, clock, job)}"
    store.put_signal(scope, "go", 2, now=clock.now())
    store.resettle_signals(now=clock.now())
    assert store.find_signal([scope], "go").payload == 2


def test_signal_from_an_old_snapshot(postgres_store, clock, connection):
    [job] = add_running(store := postgres_store, clock)
    with connection.transaction():
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        continue_twice(store, clock, job)
        send(connection, "put_signal", job, clock.now())
    assert store.resettle_signals(now=clock.now()) == 1
