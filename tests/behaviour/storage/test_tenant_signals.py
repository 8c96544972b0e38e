"""A tenant's signal wakes only its jobs. Their waits are stored as 2.0 stored them, without the tenant."""

from __future__ import annotations

from dataclasses import replace

import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Freeze, Unfreeze
from django_belay.contract.job import Lease
from django_belay.records.step_history import await_until_step
from django_belay.records.tenancy import to_tenant_scope
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import JobFilter, NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, get_states, make_awaiting

# django-tenants allows any character in the name of a schema.
METAS = [{"$schema": "a:%"}, {"$schema": "a"}, {"$schema": "a%3A%"}, {"$schema": None}, {}]
OWN = to_tenant_scope("order:1", "a:%")


def park(store: Storage, clock: SimClock, *, is_race: bool) -> list[int]:
    jobs = [add_running(store, clock, meta=meta)[0] for meta in METAS]
    for job in jobs:
        start = NewStep(name=await_until_step("go", 1), value=envelope.encode(wait_record(until=None)))
        store.put_step(job.id, start, now=clock.now())
        wait = make_awaiting(job, scope="order:1")
        ack_job(store, clock, job, replace(wait, others=(make_awaiting(job, "other"),) if is_race else ()))
    return [job.id for job in jobs]


@pytest.mark.parametrize("is_race", [False, True])
@pytest.mark.parametrize("how", ["put", "after commit", "sweep", "while frozen"])
def test_signal_wakes_only_its_tenant(store: Storage, clock: SimClock, how: str, is_race: bool) -> None:
    ids = park(store, clock, is_race=is_race)
    now = clock.advance(1)
    assert store.resettle_signals(now=now) == 0
    if how == "while frozen":
        store.control(Freeze(), ids, now=now)
    (store.write_signal if how in ("after commit", "sweep") else store.put_signal)(OWN, "go", 1, now=now)
    if how == "after commit":
        assert store.wake_awaiting(OWN, "go", now=now) == ids[:1]
    elif how == "sweep":
        assert store.resettle_signals(now=now) == 1
    elif how == "while frozen":
        store.control(Unfreeze(), ids, now=now)
    assert get_states(store, ids) == ["ready", *["awaiting"] * 4]
    assert store.put_signal("order:1", "go", 2, now=now) == ids[1:]


@pytest.mark.parametrize("in_run", [False, True])
def test_tenant_clears_its_own_and_the_public_signal(store: Storage, clock: SimClock, in_run: bool) -> None:
    lease, now = Lease.from_job(add_running(store, clock)[0]), clock.now()
    store.put_signal(other := to_tenant_scope("order:1", "a"), "go", 1, now=now)
    for scopes in [OWN], ["order:1"], [OWN, "order:1"], []:
        for scope in scopes:
            store.put_signal(scope, "go", 1, now=now)
        existed = (
            store.clear_signal_in_run(lease, OWN, "go", now=now) if in_run else store.clear_signal(OWN, "go")
        )
        assert existed is bool(scopes)
        assert store.find_signal([OWN, "order:1"], "go") is None
    assert store.find_signal([other], "go")


def test_filter_by_schema(store: Storage, clock: SimClock) -> None:
    ids = [add(store, clock, meta=meta)[0] for meta in METAS]
    assert [job.id for job in store.list_jobs(JobFilter(schema="a"), limit=9)] == [ids[1]]
