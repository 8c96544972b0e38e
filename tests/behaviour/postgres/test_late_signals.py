"""Signals whose transaction is still open when their job continues, or that another SDK sends afterwards."""

from datetime import timedelta

import pytest

from django_belay.records.messages import Inbox
from django_belay.records.reserved import IN_TRANSIT
from django_belay.storage.postgres import reconcile
from django_belay.storage.postgres.statements import statement
from tests.behaviour.engine.driver import Driver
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


def send_from_another_sdk(connection, job_id, sent_at, name="go", payload="1"):
    """Store a signal as in §8.1. No job is parked on the scope of a link that has continued."""
    connection.execute(
        "INSERT INTO belay_signals (scope, name, payload, inserted_at) VALUES (%s, %s, %s, %s) ON CONFLICT "
        "(scope, name) DO UPDATE SET payload = EXCLUDED.payload, inserted_at = EXCLUDED.inserted_at",
        [f"job:{job_id}", name, payload, sent_at],
    )


@pytest.fixture
def driver(postgres_store, clock):
    return Driver(postgres_store, clock)


def follow(driver):
    """Run the job until it continues, and switch to its continuation."""
    driver.finish()
    driver.id = driver.store.find_last_job(Inbox.of(driver.row)).id
    driver.clock.advance(1)


def sweep(driver):
    return driver.store.resettle_signals(now=driver.clock.now())


WAITS = {
    "plain": lambda ctx: ctx.wait_signal("go"),
    "newer": lambda ctx: ctx.wait_signal("go", newer=True, timeout=60),
    "scope": lambda ctx: ctx.wait_signal("go", scope="prices"),
    "first": lambda ctx: ctx.first(a=lambda: ctx.wait_signal("a"), go=lambda: ctx.wait_signal("go"))[1],
}


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize(("link", "is_parked"), [(0, True), (0, False), (1, True)])
def test_signal_from_another_sdk_reaches_the_last_link(driver, connection, wait, link, is_parked):
    def main(ctx, number: int = 0):
        return WAITS[wait](ctx) if number == 2 else ctx.continue_as_new(number=number + 1)

    ids = []
    for _ in range(2):
        ids.append(driver.deploy(main).id)
        follow(driver)
    if is_parked:
        assert driver.run().state == "awaiting"
    assert sweep(driver) == 0
    send_from_another_sdk(connection, ids[link], driver.clock.now())
    assert sweep(driver) == is_parked
    assert driver.finish() == 1


@pytest.mark.parametrize("microseconds", [0, 120_000])
def test_each_signal_from_another_sdk_is_received_once(driver, connection, monkeypatch, microseconds):
    def main(ctx):
        received.append(ctx.wait_signal("go"))
        ctx.continue_as_new()

    received, first_id = [], driver.deploy(main).id
    driver.clock.advance(timedelta(microseconds=microseconds))
    for payload in "123":
        send_from_another_sdk(connection, first_id, driver.clock.now(), payload=payload)
        sweep(driver)
        follow(driver)
        assert driver.run().state == "awaiting"
        with monkeypatch.context() as patched:  # A signal that was read costs no transaction.
            patched.setattr(reconcile, "deliver", lambda *args, **kwargs: received.append("again") or [])
            assert sweep(driver) == 0
    assert received == [1, 2, 3]


@pytest.mark.parametrize("by_job", [False, True])
def test_signal_that_was_cleared_before_the_sweep_is_not_delivered(driver, connection, by_job):
    def main(ctx, is_first: bool = True):
        if is_first:
            ctx.continue_as_new(is_first=False)
        if by_job:
            ctx.clear_signal("go")
        ctx.wait_signal("go")

    first_id = driver.deploy(main).id
    follow(driver)
    send_from_another_sdk(connection, first_id, driver.clock.now())
    if not by_job:
        driver.store.clear_signal(f"job:{driver.id}", "go")
    driver.run()
    assert (sweep(driver), driver.row.state) == (0, "awaiting")


def test_signal_that_an_earlier_release_left_behind_is_not_delivered(postgres_store, clock, connection):
    [job] = add_running(postgres_store, clock)
    continue_twice(postgres_store, clock, job)
    send_from_another_sdk(connection, job.id, clock.now() - timedelta(hours=1))
    assert postgres_store.resettle_signals(now=clock.now()) == 0
