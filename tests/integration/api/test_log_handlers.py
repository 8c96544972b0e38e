"""What a log handler does in a job, such as mailing the admins through a queue, is no divergence."""

import logging
from itertools import count

import pytest
from celery import Celery
from celery.signals import before_task_publish
from django.contrib.auth.models import Group

from django_belay import client, job
from django_belay.contrib.celery import recorded_sends
from django_belay.db import storage_for_client
from django_belay.records.reserved import EFFECTS
from tests.integration.api import programs
from tests.integration.api.programs import do, do_in_retry, done, finish, later, start

clock = programs.clock
app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False, fixups=[])
logger = logging.getLogger("shop.log_handlers")


@job(kind="log_handlers.collect", unique="collector")
def collect(): ...


WAYS = {
    "celery": lambda text: app.send_task("shop.mail", [text]),
    "enqueue": later.enqueue,
    "signal": lambda text: client.signal("logs", "line", text),
    "message": collect.send,
    "row": lambda text: Group.objects.create(name=text),
}


@pytest.fixture
def handle_with(monkeypatch):
    def install(emit):
        handler = logging.Handler()
        handler.emit = emit
        monkeypatch.setattr(logger, "handlers", [handler])

    recorded_sends.install()
    return install


def logs_and_resumes(ctx):
    do("reserve")
    logger.error("No stock.")
    later.enqueue("own")
    ctx.sleep("first", 60)
    logger.error("Still none.")
    do_in_retry("pack")
    ctx.sleep("second", 60)
    do("ship")


@pytest.mark.first_case
@pytest.mark.parametrize("send", WAYS.values(), ids=WAYS)
def test_text_may_differ_in_each_run(handle_with, send):
    times = count()
    handle_with(lambda record: send(f"{next(times)} {record.msg}"))
    handle = start(logs_and_resumes)
    jobs = len(client.list_jobs())
    assert not client.replay(handle.id).divergences
    assert len(client.list_jobs()) == jobs
    assert (finish(handle), done.count("own")) == ("succeeded", 1)
    assert next(times) > 2  # The handler ran in several runs.


def test_equal_enqueue_is_not_repeated(handle_with):
    handle_with(lambda record: later.enqueue(record.msg))
    assert (finish(start(logs_and_resumes)), done.count("No stock.")) == ("succeeded", 1)


def test_celery_task_is_sent_in_every_run_but_not_in_a_replay(handle_with):
    def note(**_):
        sent.append(None)

    sent = []
    handle_with(lambda record: app.send_task("shop.mail", [record.msg]))
    before_task_publish.connect(note)
    try:
        handle = start(lambda ctx: [logger.error("No stock."), ctx.sleep("pause", 60)])
        client.replay(handle.id)
        assert (finish(handle), len(sent)) == ("succeeded", 2)
    finally:
        before_task_publish.disconnect(note)


def test_replayed_lines_do_not_grow_the_history(handle_with):
    def main(ctx):
        logger.error("Started.")
        for number in range(5):
            ctx.sleep(f"pause {number}", 60)

    times = count()
    handle_with(lambda record: later.enqueue(next(times)))
    handle = start(main)
    assert finish(handle) == "succeeded"
    steps = storage_for_client().storage.get_steps(handle.id)
    assert sum(step.name.startswith(EFFECTS) for step in steps) == 1
