"""A compensation that a job shares with its forks runs at most once, and never while one of them needs its work."""

import itertools
import threading
from contextlib import closing
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from django_belay import client, step
from django_belay._api.enqueue import insert_rows
from django_belay._api.fork import prepare_fork
from django_belay.db import storage_for_client, storage_for_worker
from django_belay.engine.durable.compensations.ownership import take_compensations
from django_belay.exceptions import InvalidInput
from django_belay.records.cleanup import COMPENSATING
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep
from django_belay.testing import drain
from tests.behaviour.concurrency import wait_until_blocked
from tests.integration.api import programs
from tests.integration.api.programs import do, done, fail_once, finish, reported, start

pytestmark = pytest.mark.release

clock = programs.clock


def order(ctx):
    do("charge")
    ctx.on_abort(do, "refund")
    ctx.step("label", list)
    ctx.wait_signal("go")
    do("ship")


def cancel(handle):
    handle.cancel()
    drain()
    return handle


def prune(clock):
    clock.advance(60)
    keep = dict.fromkeys(["succeeded", "cancelled"], timedelta(0))
    while storage_for_client().storage.prune_jobs(RetentionPolicy(keep), now=clock.now()):
        pass


@pytest.mark.parametrize("point", [None, "label"])
def test_fork_that_keeps_a_started_compensation_is_rejected(point):
    original = cancel(start(order))
    with pytest.raises(InvalidInput, match=r"undone.*\('do'\).*force=True"):
        original.fork(point)
    assert (finish(original.fork("do#1")), done) == ("succeeded", ["charge", "refund", "charge", "ship"])


def test_forced_fork_does_not_repeat_a_compensation():
    original = cancel(start(order))
    with pytest.raises(CommandError, match="--force"):
        call_command("belay_jobs", "fork", original.id)
    call_command("belay_jobs", "fork", original.id, "--force")
    fork = original.fork("label", force=True)
    drain()
    cancel(cancel(fork).fork("label"))
    assert (done, reported()) == (["charge", "refund"], "")


def saga(ctx):
    for item in "ab":
        ctx.on_abort(do, f"release {item}")
        do(item)
    ctx.wait_signal("go")


@pytest.mark.parametrize("is_compensated", [False, True])
def test_saga_is_forked_from_its_first_step_and_compensated_again(is_compensated, caplog):
    (original := start(saga)).cancel()
    if is_compensated:
        drain()
    fork = original.fork("do#1")
    drain()
    cancel(fork)
    assert sorted(done) == sorted(["a", "b", "release b", "release a"] * 2)
    assert "shares the compensation" not in caplog.text


def test_compensation_directly_before_the_fork_point_is_reported_or_rejected(caplog):
    original = start(saga)
    original.fork("do#2")
    assert "shares the compensation 'do', which was declared directly before 'do#2'" in caplog.text
    with pytest.raises(InvalidInput, match="undone"):
        cancel(original).fork("do#2")


def test_compensation_of_a_signal_that_the_fork_keeps_is_shared():
    def main(ctx):
        ctx.wait_signal("paid")
        ctx.on_abort(do, "refund")
        ctx.step("label", list)
        ctx.wait_signal("go")
        do("ship")

    (original := start(main)).signal("paid")
    drain()
    fork = original.fork("label")
    cancel(original)
    assert (finish(fork), done) == ("succeeded", ["ship"])


def test_compensation_of_work_before_the_job_is_shared():
    original = start(lambda ctx: [ctx.on_abort(do, "refund"), ctx.wait_signal("go"), do("ship")][-1])
    fork = original.fork()
    cancel(original)
    assert (finish(fork), done) == ("succeeded", ["ship"])


@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("positions", list(itertools.permutations(range(3)))[::2], ids=str)
@pytest.mark.parametrize("source", [0, 1], ids=["siblings", "chain"])
def test_last_job_to_be_aborted_compensates(source, positions, is_pruned, clock):
    jobs = [start(order)]
    jobs.append(jobs[0].fork("label"))
    jobs.append(jobs[source].fork())
    for position in positions:
        assert done == ["charge"]
        cancel(jobs[position])
        if is_pruned:
            prune(clock)
    assert (done, reported()) == (["charge", "refund"], "")


@pytest.mark.parametrize("is_pruned", [False, True])
@pytest.mark.parametrize("winner", [0, 1], ids=["original", "fork"])
@pytest.mark.parametrize("wins_first", [False, True])
def test_work_of_a_job_that_succeeds_is_not_undone(wins_first, winner, is_pruned, clock):
    jobs = [start(order)]
    jobs.append(jobs[0].fork("label"))
    actions = [lambda: cancel(jobs[1 - winner]), lambda: finish(jobs[winner])]
    for action in reversed(actions) if wins_first else actions:
        action()
        if is_pruned:
            prune(clock)
    assert done == ["charge", "ship"]


def test_fork_of_a_job_that_has_succeeded_undoes_only_its_own_work():
    def main(ctx):
        ctx.on_abort(do, f"undo {do('charge')}")
        ctx.on_abort(do, f"undo {do('pack')}")
        ctx.wait_signal("go")

    finish(original := start(main))
    fork = original.fork("do#2")
    drain()
    cancel(fork)
    assert done == ["charge", "pack", "pack", "undo pack"]


def test_compensations_with_the_same_name_in_two_jobs_both_run():
    def main(ctx):
        step(lambda: ctx.on_abort(do, "refund") and None)()
        ctx.on_abort(do, f"undo {ctx.step('pack', lambda: ctx.id)}")
        ctx.wait_signal("go")

    original = start(main)
    first, second = original.fork("pack"), original.fork()
    drain()
    for handle in first.fork(), first, original, second:
        cancel(handle)
    assert done == [f"undo {first.id}", f"undo {original.id}", "refund"]


def test_step_that_runs_again_declares_its_own_compensation():
    @step
    def charge(ctx):
        done.append(f"charge {ctx.id}")
        ctx.on_abort(do, f"refund {ctx.id}")
        fail_once()

    original = start(lambda ctx: charge(ctx))
    fork = original.fork()
    cancel(original)
    assert sorted(done) == [f"charge {original.id}", f"charge {fork.id}", f"refund {original.id}"]


def test_compensation_that_the_original_has_withdrawn_does_not_run():
    def main(ctx):
        hold = ctx.on_abort(do, f"undo {do('hold')}")
        ctx.step("label", list)
        ctx.wait_signal("go")
        hold.withdraw()
        ctx.fail("no")

    finish(original := start(main))
    cancel(original.fork("label"))
    assert done == ["hold"]


def test_compensations_that_start_while_a_fork_is_prepared_reject_it(clock):
    original = start(order)
    row, history = prepare_fork(original.id, "label", None, force=False)
    cancel(original)
    with pytest.raises(InvalidInput, match="undone"):
        insert_rows([row], clock.now(), history=history)
    assert len(list(client.list_jobs(kind="programs.main"))) == 1


def test_only_one_of_two_jobs_that_leave_together_compensates(clock):
    original, storage = start(order), storage_for_client().storage
    fork, claimed = original.fork("label"), []

    class Interleaved:
        """Lets the fork's cleanup run between the writes of the original's and its second read."""

        put_step, reads = storage.put_step, itertools.count()

        def get_steps(self, job_id):
            if next(self.reads) == 3:
                claimed.extend(take_compensations(storage, fork.id, clock.now()))
            return storage.get_steps(job_id)

    assert (take_compensations(Interleaved(), original.id, clock.now()), len(claimed)) == ([], 1)
    assert take_compensations(storage, fork.id, clock.now()) == claimed


@pytest.mark.postgres
def test_compensations_do_not_start_before_a_fork_has_committed(transactional_db, clock):
    original, storage = start(order), storage_for_worker(pool_size=1)
    original.cancel()
    marker = NewStep(name=COMPENSATING, value=b"1")
    cleanup = threading.Thread(target=lambda: storage.put_step(original.id, marker, now=clock.now()))
    with closing(storage):
        with transaction.atomic():
            original.fork("label")
            cleanup.start()
            wait_until_blocked(connection.connection, cleanup)
        cleanup.join()
        assert take_compensations(storage, original.id, clock.now()) == []
