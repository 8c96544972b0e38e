"""A fork that replaces its original starts once that job has stopped and has undone the rest of its work."""

import asyncio
import threading
from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_belay import Budget, Chunk, Cost, client, job, signals, step
from django_belay._api.enqueue import insert_rows
from django_belay._api.fork import prepare_fork
from django_belay.contract.outcome import Cancelled, Succeeded
from django_belay.db import storage_for_client
from django_belay.engine.durable.compensations.ownership import take_compensations
from django_belay.exceptions import Fail, InvalidInput
from django_belay.records.retention import RetentionPolicy
from django_belay.records.shared_compensations import RELEASED
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from tests.behaviour.concurrency import wait_until_blocked
from tests.integration.api import programs
from tests.integration.api.programs import (
    ado,
    cleanup_jobs,
    deploy,
    do,
    done,
    failures,
    finish,
    last_error,
    later,
    reported,
    start,
)
from tests.integration.manual_worker import ack, claim

clock = programs.clock


@step
def release(item):
    if failures["outage"]:
        raise Fail("down")
    done.append(f"release {item}")


@step(undo=release, cost=Cost(usd=1))
def book(item):
    done.append(item)


@step(cost=Cost(usd=1))
def release_for_a_fee(item):
    done.append(f"release {item}")


@step(undo=release_for_a_fee, cost=Cost(usd=1))
def book_firmly(item):
    """An exceeded budget stops this step's undo, which has a cost."""
    done.append(item)


def trip(ctx):
    try:
        book("a")
        book("b")
        ctx.wait_signal("go")
    finally:
        do("finally")


def replace_once(job_id, forks, point=None):
    if not forks:
        forks.append(client.fork(job_id, point, replace=True))


@pytest.mark.first_case
@pytest.mark.parametrize("options", [{}, {"serial": "account"}])
def test_rest_is_undone_before_the_fork_starts(options):
    original = start(trip, **options)
    fork = original.fork("book#2", replace=True)
    assert (finish(fork), original.refresh().state, reported()) == ("succeeded", "cancelled", "")
    assert done == ["a", "b", "release b", "b", "finally"]


def test_fork_takes_over_the_undos_of_what_it_keeps():
    fork = start(trip).fork(replace=True)
    drain()
    assert (done, cleanup_jobs()) == (["a", "b"], [])
    fork.cancel()
    drain()
    assert sorted(done[2:]) == ["finally", "release a", "release b"]


def test_fork_takes_over_from_a_job_whose_budget_stopped_its_cleanup():
    original = start(lambda ctx: [book_firmly("a"), ctx.fail("no")], budget=Budget(usd="0.5"))
    assert ([cleanup.state for cleanup in cleanup_jobs()], done) == (["failed"], ["a"])
    assert finish(original.fork(replace=True, budget=Budget(usd=5))) == "failed"
    assert done == ["a", "release a"]


def test_fork_repeats_the_work_that_a_job_has_undone_after_exceeding_its_budget():
    original = start(lambda ctx: [book("a"), ctx.wait_signal("go")], budget=Budget(usd="0.5"))
    assert done == ["a", "release a"]
    assert finish(original.fork(replace=True, budget=Budget(usd=5))) == "succeeded"
    assert done == ["a", "release a", "a"]


def test_replaced_job_cannot_go_on(clock):
    original = start(trip)
    row, history = prepare_fork(original.id, "book#1", None, force=False, replace=True)
    original.fork(replace=True)
    assert not original.retry().done
    with pytest.raises(InvalidInput, match="has been replaced"):
        original.fork()
    with pytest.raises(InvalidInput, match="has been replaced"):
        insert_rows([row], clock.now(), history=history, replaces=original.id)
    assert len(list(client.list_jobs())) == 2


@pytest.mark.first_case
@pytest.mark.postgres
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("rolls_back", [False, True])
def test_only_one_of_two_concurrent_replacements_is_stored(is_cancelled, rolls_back):
    original, errors = start(trip), []
    if is_cancelled:
        original.cancel()

    def replace():
        try:
            original.fork("book#2", replace=True)
        except InvalidInput as error:
            errors.append(error)
        finally:
            connection.close()

    rival = threading.Thread(target=replace)
    with transaction.atomic():
        first = original.fork("book#2", replace=True)
        rival.start()
        wait_until_blocked(connection.connection, rival)
        transaction.set_rollback(rolls_back)
    rival.join()
    [fork] = [one for one in client.list_jobs() if one.id != original.id]
    assert (fork.id == first.id, "has been replaced" in str(errors)) == (not rolls_back, not rolls_back)
    assert (finish(fork), done) == ("succeeded", ["a", "b", "release b", "b", "finally"])


def test_undo_is_not_lost_if_two_sweepers_find_a_replaced_job(clock):
    storage, original = storage_for_client().storage, start(trip)
    fork = original.fork(replace=True)
    fork.cancel()

    class Overtaken:
        """A sweeper that stalls until another has done its work, and the fork has released the undos."""

        get_steps = storage.get_steps

        def put_step(self, job_id, record, now):
            if record.name == f"{RELEASED}{original.id}":
                take_compensations(storage, original.id, now)
                storage.put_step(fork.id, NewStep(name=f"{RELEASED}{fork.id}", value=record.value), now=now)
            return storage.put_step(job_id, record, now=now)

    take_compensations(Overtaken(), original.id, clock.now())
    drain()
    assert done.count("release a") == 1


@pytest.mark.first_case
@pytest.mark.parametrize("replace", [False, True])
def test_fork_waits_for_an_earlier_job_that_still_has_the_undo(replace):
    first = start(lambda ctx: [book_firmly("a"), ctx.wait_signal("go")], budget=Budget(usd="0.5"))
    [cleanup] = cleanup_jobs()
    second = first.fork(budget=Budget(usd=5)).fork(replace=True)
    drain()
    assert second.refresh().job.await_name == "go"
    second.cancel()
    third = second.fork("book_firmly", replace=replace)
    assert finish(third) == "awaiting"
    cleanup.retry(budget=Budget(usd=5))
    assert (finish(third), done) == ("succeeded", ["a", "release a", "a"])


def test_succeeded_job_is_not_replaced():
    with pytest.raises(InvalidInput, match="has succeeded"):
        start(lambda: book("a")).fork("book", replace=True)


def test_job_that_has_not_started_is_replaced_and_reported():
    def note(job, state, **kwargs):
        done.append(state)

    signals.job_finished.connect(note)
    try:
        finish(deploy(lambda: book("a")).enqueue().fork(replace=True))
    finally:
        signals.job_finished.disconnect(note)
    assert done == ["cancelled", "a", "succeeded"]


def test_rollback_leaves_the_original_alone():
    original = start(trip)
    with suppress(KeyError), transaction.atomic():
        original.fork("book#1", replace=True)
        raise KeyError
    assert (finish(original), done) == ("succeeded", ["a", "b", "finally"])


@pytest.mark.parametrize("is_last", [False, True])
def test_running_job_stops_without_its_finally_block(is_last):
    forks = []

    def main(ctx):
        try:
            book("a")
            ctx.step("work", lambda: replace_once(ctx.id, forks))
            is_last or book("b")
        finally:
            later.enqueue("unlock")
            do("finally")

    assert (start(main).refresh().state, finish(forks[0])) == ("cancelled", "succeeded")
    assert done == ["a", *([] if is_last else ["b"]), "finally", "unlock"]


def test_running_async_job_stops_without_its_finally_blocks():
    forks = []

    async def part(ctx, item):
        try:
            await ctx.wait_signal("go", newer=False)
        finally:
            await ado(item)

    async def main(ctx):
        work = ctx.step("work", sync_to_async(lambda: replace_once(ctx.id, forks)))
        await asyncio.gather(work, part(ctx, "a"), part(ctx, "b"))

    assert (start(main).refresh().state, done) == ("cancelled", [])
    assert (finish(forks[0]), sorted(done)) == ("succeeded", ["a", "b"])


def test_fork_gives_way_to_an_original_that_succeeds():
    forks = []
    original = start(lambda ctx: [book("a"), book("b"), replace_once(ctx.id, forks, "book#2")])
    assert (original.refresh().state, finish(forks[0]), done) == ("succeeded", "cancelled", ["a", "b"])


def test_fork_does_not_build_on_work_whose_on_abort_came_too_late():
    forks = []
    start(lambda ctx: [do("a"), replace_once(ctx.id, forks), ctx.on_abort(release, "a"), do("ship")][0])
    assert (finish(forks[0]), done) == ("failed", ["a", "release a"])
    assert finish(forks[0].fork("do#1")) == "succeeded"


def test_children_that_the_fork_starts_again_are_undone_first():
    child = deploy(lambda ctx: [book("seat"), ctx.wait_signal("go")], kind="programs.child")
    start(lambda ctx: [do("a"), ctx.call(child)]).fork("do#1", replace=True)
    drain()
    assert done == ["a", "seat", "release seat", "a", "seat"]


def replace_during_outage(**options):
    failures["outage"] = 1
    fork = start(trip, **options).fork("book#2", replace=True)
    drain()
    failures.clear()
    return fork


def test_forks_wait_for_a_failed_cleanup(clock):
    fork = replace_during_outage().fork(replace=True)
    clock.advance(3600)
    assert (finish(fork), done) == ("awaiting", ["a", "b"])
    cleanup_jobs()[0].retry()
    assert (finish(fork), done[2:]) == ("succeeded", ["release b", "b", "finally"])


def test_fork_starts_once_the_failed_cleanup_is_dismissed(clock):
    fork = replace_during_outage()
    client.dismiss(cleanup_jobs()[0].id)
    clock.advance(60)
    assert (finish(fork), done[2:]) == ("succeeded", ["b", "finally"])


def test_fork_sees_the_dismissal_of_a_cleanup_that_is_past_its_retention(clock):
    fork = replace_during_outage()
    clock.advance(60)
    drain()
    client.dismiss(cleanup_jobs()[0].id)
    assert (
        storage_for_client().storage.prune_jobs(RetentionPolicy({"failed": timedelta(0)}), now=clock.now())
        == 0
    )
    clock.advance(60)
    assert finish(fork) == "succeeded"


def test_fork_is_frozen_once_an_earlier_release_has_pruned_the_failed_cleanup(clock, monkeypatch):
    for backend in ("postgres", "journal.store"):
        monkeypatch.setattr(f"django_belay.storage.{backend}.retention.is_needed", lambda *_, now: False)
    fork = replace_during_outage()
    clock.advance(60)
    drain()
    storage_for_client().storage.prune_jobs(RetentionPolicy({"failed": timedelta(0)}), now=clock.now())
    clock.advance(60)
    assert (finish(fork), "has been deleted" in last_error(fork)) == ("paused", True)


def test_serial_fork_does_not_block_the_cleanup_that_it_needs():
    assert "needs its serial key" in last_error(replace_during_outage(serial="account"))


@pytest.mark.parametrize(
    ("outcome", "state", "runs"),
    [(Succeeded(), "cancelled", []), (Cancelled(reason="stop"), "succeeded", ["a"])],
)
def test_fork_of_a_running_chunk_job_waits_without_holding_up_its_chunk(clock, outcome, state, runs):
    @job(kind="replacement.index", chunk=Chunk(size=5, gather=0.01))
    def index(items: list[dict]):
        urls.extend(item["url"] for item in items)

    urls = []
    original = index.enqueue(url="a")
    [row] = claim(now=clock.now())
    fork, other = original.fork(replace=True), index.enqueue(url="b")
    drain()
    assert (urls, fork.refresh().state, other.refresh().state) == (["b"], "ready", "succeeded")
    ack(row, outcome)
    drain(with_scheduled=True)
    assert (urls, fork.refresh().state) == (["b", *runs], state)
