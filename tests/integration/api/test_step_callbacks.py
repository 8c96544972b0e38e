"""A recorded step's ``on_commit()`` callbacks get its attempts, and the job stops if one is lost."""

from contextlib import suppress
from functools import partial
from io import StringIO

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection, transaction
from django.urls import reverse

from django_belay import client, step
from django_belay.db import storage_for_client
from django_belay.engine.durable.history.callbacks import Callbacks
from django_belay.exceptions import LeaseLost, ReplayDiverged
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import do, done, fail_once, finish, last_error, later, reported, start

clock = programs.clock


def send(address):
    raise ConnectionError(address)


def sign_up(robust=False):
    Group.objects.create()
    transaction.on_commit(partial(send, "ann@example.com"), robust=robust)
    transaction.on_commit(lambda: done.append("callback"))
    later.enqueue("job")


def atomic_step():
    step(atomic=True)(sign_up)()


def named_step(ctx):
    ctx.step("sign_up#1", sign_up, atomic=True)


def step_in_a_block():
    with transaction.atomic():
        step(sign_up)()


async def async_job():
    await sync_to_async(atomic_step)()


def settle(handle):
    with suppress(ReplayDiverged):
        drain(with_scheduled=True, raise_failures=False)
    drain(with_scheduled=True)  # A freeze ends the first drain.
    return handle.refresh().state


def run(main):
    return settle(programs.deploy(main).enqueue())


@pytest.mark.first_case
@pytest.mark.parametrize("main", [atomic_step, named_step, step_in_a_block, async_job])
def test_lost_callback_freezes_the_job_until_a_person_accepts_that(main):
    handle = programs.deploy(main).enqueue()
    assert (settle(handle), done) == ("paused", ["callback", "job"])
    assert "Step 'sign_up#1' committed, but its on_commit() callback raised ConnectionError." in last_error(
        handle
    )
    assert "example.com" not in last_error(handle)
    handle.unfreeze()
    assert settle(handle) == "paused"
    client.accept_divergence(handle.id)
    assert (settle(handle), done, Group.objects.count()) == ("succeeded", ["callback", "job"], 1)


@pytest.mark.first_case
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("options", "failures", "attempts", "state"),
    [
        ({}, 2, 3, "succeeded"),
        ({}, 3, 3, "paused"),
        ({"max_attempts": 5}, 4, 5, "succeeded"),
        ({"give_up_on": ConnectionError}, 1, 1, "paused"),
    ],
)
def test_callback_gets_the_attempts_of_its_step(options, failures, attempts, state, is_nested):
    def mail():
        done.append("mail")
        if len(done) <= failures:
            raise ConnectionError

    @step(atomic=not is_nested, **options)
    def register():
        Group.objects.create()
        transaction.on_commit(mail)

    def main(ctx):
        step(name="outer", atomic=True)(lambda: register())() if is_nested else register()
        ctx.sleep("pause", 60)

    assert (run(main), len(done), Group.objects.count()) == (state, attempts, 1)


def crash_after_commit(main):
    def die(*args, **kwargs):
        raise LeaseLost

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Callbacks, "call", die)
        patch.setattr(Callbacks, "skip", lambda self: None)
        handle = start(main)
    programs.expire_leases()
    return handle


@pytest.mark.first_case
@pytest.mark.parametrize(
    "main", [atomic_step, named_step, async_job, pytest.param(step_in_a_block, marks=pytest.mark.postgres)]
)
def test_crash_before_the_callback_freezes_the_job(main):
    handle = crash_after_commit(main)
    assert settle(handle) == "paused"
    assert "Step 'sign_up#1' committed, but its on_commit() callback may not have run" in last_error(handle)
    client.accept_divergence(handle.id)
    assert (settle(handle), Group.objects.count()) == ("succeeded", 1)


def test_crash_before_a_robust_callback_is_a_warning():
    handle = crash_after_commit(
        lambda: step(name="mail", atomic=True)(lambda: transaction.on_commit(list, robust=True))()
    )
    assert settle(handle) == "succeeded"
    assert "callback may not have run" in reported()


def test_only_a_step_with_callbacks_records_them():
    handle = start(lambda: step(name="create", atomic=True)(lambda: Group.objects.create().pk)())
    assert [one.name for one in storage_for_client().storage.get_steps(handle.id)] == ["create#1"]


def test_each_lost_callback_needs_its_own_acceptance():
    @step(atomic=True)
    def invite():
        transaction.on_commit(partial(send, "ann"))

    handle = programs.deploy(lambda: [invite(), invite()]).enqueue()
    for _ in range(2):
        assert settle(handle) == "paused"
        client.accept_divergence(handle.id)
    assert settle(handle) == "succeeded"


def test_cancelling_the_frozen_job_runs_its_cleanup():
    def main(ctx):
        ctx.on_abort(do, "undo")
        try:
            atomic_step()
            ctx.wait_signal("go")
        finally:
            do("handler")

    handle = programs.deploy(main).enqueue()
    assert settle(handle) == "paused"
    handle.cancel()
    assert (settle(handle), sorted(done[2:])) == ("cancelled", ["handler", "undo"])


@step(atomic=True)
def apologize():
    sign_up()


def test_lost_callback_of_an_undo_does_not_hold_up_the_others():
    def main(ctx):
        ctx.on_abort(do, "refund")
        ctx.on_abort(apologize)
        ctx.fail("sold out")

    assert (run(main), sorted(done)) == ("failed", ["callback", "job", "refund"])
    assert [job.state for job in programs.cleanup_jobs()] == ["succeeded"]
    assert any("on_commit() callback raised ConnectionError." in one.text for one in find_problems())


def test_robust_callback_is_shown_as_a_warning(admin_client):
    def main():
        step(atomic=True)(sign_up)(robust=True)

    handle, output = start(main), StringIO()
    assert (handle.refresh().state, done) == ("succeeded", ["callback", "job"])
    call_command("belay_jobs", "show", str(handle.id), stdout=output)
    page = admin_client.get(reverse("admin:belay_job_change", args=[handle.id])).content.decode()
    for text in (output.getvalue(), page):
        assert "robust on_commit() callback raised ConnectionError." in text
        assert "Divergence" not in text
    assert not client.replay(handle.id).divergences


def test_job_cannot_hide_a_lost_callback():
    def main():
        try:
            atomic_step()
        except Exception:
            do("letter")

    assert (run(main), done) == ("paused", ["callback", "job"])


@pytest.mark.parametrize(
    ("work", "is_lost"),
    [
        (lambda: transaction.on_commit(list), True),
        (lambda: later.enqueue_on_commit("job"), True),
        (lambda: later.enqueue("job"), False),
        (lambda: step(name="inner")(lambda: Group.objects.create().pk)(), False),
    ],
)
def test_callback_of_the_job_freezes_it_if_it_skips_that_of_a_step(work, is_lost):
    def main(ctx):
        with transaction.atomic():
            transaction.on_commit(fail_once)
            ctx.step("work", lambda: bool(work()))

    assert run(main) == ("paused" if is_lost else "succeeded")


def test_finished_and_rolled_back_callbacks_are_not_reported():
    def main(ctx):
        with transaction.atomic():
            ctx.step("finished", transaction.on_commit, list)
            transaction.on_commit(fail_once)
            with suppress(KeyError), transaction.atomic():
                step(sign_up)()
                raise KeyError

    assert (finish(start(main)), reported()) == ("succeeded", "")


@pytest.mark.parametrize("robust", [False, True])
def test_callback_that_is_added_once_per_transaction_runs_once(robust):
    def rebuild_index():
        done.append("rebuilt")

    @step
    def add(name):
        Group.objects.create(name=name)
        if rebuild_index not in [entry[1] for entry in connection.run_on_commit]:
            transaction.on_commit(rebuild_index, robust=robust)

    def main():
        with transaction.atomic():
            for name in "abc":
                add(name)

    assert (finish(start(main)), done, reported()) == ("succeeded", ["rebuilt"], "")


@pytest.mark.parametrize("is_first", [False, True])
def test_robust_callback_is_reported_only_for_the_call_that_a_step_added(is_first):
    def main(ctx):
        with transaction.atomic():
            if not is_first:
                transaction.on_commit(fail_once, robust=True)
            ctx.step("work", transaction.on_commit, fail_once, robust=True)
            with transaction.atomic():
                transaction.set_rollback(True)

    assert (finish(start(main)), bool(reported())) == ("succeeded", is_first)


@pytest.mark.parametrize("encrypted", [False, True])
def test_worker_logs_a_callbacks_error_unless_the_job_is_encrypted(caplog, encrypted):
    assert settle(programs.deploy(atomic_step, encrypted=encrypted).enqueue()) == "paused"
    assert "An on_commit() callback of step" in caplog.text
    assert ("ConnectionError: ann@example.com" in caplog.text) is not encrypted
