"""A recorded step's ``on_commit()`` callbacks are never repeated, so their failure is reported on the job."""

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
from tests.integration.api import programs
from tests.integration.api.programs import do, done, fail_once, finish, later, reported, start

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


@pytest.mark.parametrize("main", [atomic_step, named_step, step_in_a_block, async_job])
def test_failed_callback_is_reported(main):
    assert (finish(start(main)), done, Group.objects.count()) == ("succeeded", ["job"], 1)
    assert "needs attention. Step 'sign_up#1' committed" in reported()
    assert "raised ConnectionError, so Django skipped" in reported()
    assert "example.com" not in reported()


def test_robust_callback_is_shown_as_a_warning(admin_client):
    def main():
        step(atomic=True)(sign_up)(robust=True)

    handle, output = start(main), StringIO()
    assert (handle.refresh().state, done) == ("succeeded", ["callback", "job"])
    call_command("belay_jobs", "show", str(handle.id), stdout=output)
    page = admin_client.get(reverse("admin:belay_job_change", args=[handle.id])).content.decode()
    for text in (output.getvalue(), page):
        assert "raised ConnectionError. A retry" in text
        assert "Divergence" not in text
    assert not client.replay(handle.id).divergences


def test_job_can_still_handle_the_exception():
    def main():
        try:
            atomic_step()
        except ConnectionError:
            do("letter")

    assert (finish(start(main)), done) == ("succeeded", ["letter", "job"])


@pytest.mark.parametrize(
    ("work", "is_lost"),
    [
        (lambda: transaction.on_commit(list), True),
        (lambda: later.enqueue_on_commit("job"), True),
        (lambda: later.enqueue("job"), False),
        (lambda: step(name="inner")(lambda: Group.objects.create().pk)(), False),
    ],
)
def test_callback_of_the_job_is_reported_if_it_skips_that_of_a_step(work, is_lost):
    def main(ctx):
        with transaction.atomic():
            transaction.on_commit(fail_once)
            ctx.step("work", lambda: bool(work()))

    assert (finish(start(main)), bool(reported())) == ("succeeded", is_lost)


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
