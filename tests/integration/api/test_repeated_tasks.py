"""A Celery task that a job sends is recorded like an enqueue."""

import subprocess
import sys

import pytest
from celery import Celery, chord, group
from celery.signals import before_task_publish
from django.db import transaction

from django_belay import client, step
from django_belay.contrib.celery import recorded_sends
from django_belay.exceptions import ReplayDiverged
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, fail_once, finish, last_error, start

clock = programs.clock
app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False, fixups=[])


@app.task(name="shop.mail", shared=False)
def mail(*_): ...


@pytest.fixture(autouse=True)
def sent():
    """The IDs of the tasks that reach the broker."""

    def note(headers, **_):
        ids.append(headers["id"])

    ids = []
    recorded_sends.install()
    before_task_publish.connect(note)
    yield ids
    before_task_publish.disconnect(note)


WAYS = {
    "delay": (lambda: mail.delay(7), 1),
    "countdown": (lambda: mail.apply_async([7], countdown=5), 1),
    "by name": (lambda: app.send_task("shop.other", kwargs={"order": 7}), 1),
    "twice": (lambda: mail.delay(7) and mail.delay(7), 2),
    "chain": (lambda: (mail.s(1) | mail.s(2)).delay(), 1),
    "group": (lambda: group(mail.s(number) for number in range(9))(), 9),
    "chord": (lambda: chord([mail.s(1), mail.s(2)])(mail.s()), 2),
    "committed": (transaction.atomic(lambda: mail.delay(7)), 1),
}


@pytest.mark.first_case
@pytest.mark.parametrize(("send", "count"), WAYS.values(), ids=WAYS)
def test_every_run_gets_the_same_result_without_sending_again(send, count, sent):
    results = []

    def main(ctx):
        results.append(send().as_tuple())
        ctx.sleep("first", 60)
        do("ship")
        ctx.sleep("second", 60)

    handle = start(main)
    assert not client.replay(handle.id).divergences
    assert (finish(handle), len(sent)) == ("succeeded", count)
    assert results == results[:1] * 4


def test_async_job(sent):
    async def main(ctx):
        mail.delay(7)
        await ctx.sleep("pause", 60)

    assert (finish(start(main)), len(sent)) == ("succeeded", 1)


def test_step_that_waits(sent):
    def main(ctx):
        step(name="notify")(lambda: [mail.delay(7).id, ctx.sleep("pause", 60)])()

    assert (finish(start(main)), len(sent)) == ("succeeded", 1)


def test_failed_attempt_sends_again(sent):
    assert (finish(start(lambda: mail.delay(7) and fail_once())), len(sent)) == ("succeeded", 2)


def test_other_arguments_freeze_the_job_before_they_are_sent(sent):
    def define(order):
        return lambda ctx: [mail.delay(order).id, do("ship"), ctx.wait_signal("go")]

    handle = start(define(7))
    deploy(define(8))
    handle.signal("go")
    with pytest.raises(ReplayDiverged):
        drain()
    assert (handle.refresh().state, len(sent)) == ("paused", 1)
    assert "a call of the task shop.mail" in last_error(handle)


LATE_IMPORT = """
import importlib.util, sys, django
from django.conf import settings
settings.configure(INSTALLED_APPS=["django_belay"], DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}})
django.setup()
assert importlib.util.find_spec("celery") and "celery" not in sys.modules
from celery.canvas import group
from celery import Celery
print(Celery.send_task.__code__.co_name, group.apply_async.__code__.co_name)
"""


@pytest.mark.release
def test_celery_may_be_imported_after_startup(tmp_path):
    result = subprocess.run([sys.executable, "-c", LATE_IMPORT], cwd=tmp_path, capture_output=True, text=True)
    assert result.stdout == "send_once send_once\n", result.stderr
