"""A job's log on its page and in ``belay_jobs show``."""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import transaction
from django.utils.functional import SimpleLazyObject
from django.views.decorators.debug import sensitive_variables

from django_belay import client, job, step
from django_belay.engine.logs.failed_arguments import describe_arguments
from django_belay.inspection.waiting import wait_for_index
from django_belay.records.job_log import Tail
from django_belay.registry import registry
from django_belay.testing import drain
from tests.admin.helpers import user_with
from tests.admin.job_log_helpers import store_log
from tests.app import jobs, tasks
from tests.integration.manual_worker import claim, storage
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db
logger = logging.getLogger("shop.stock")


@pytest.fixture(autouse=True)
def job_logs(settings, monkeypatch, remove_log_handler):
    settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": [bytes(32)]}
    monkeypatch.setattr(registry, "_by_kind", dict(registry._by_kind))


def show(job_id, *options):
    call_command("belay_jobs", "show", str(job_id), *options, stdout=(output := StringIO()))
    return output.getvalue()


def get_page(user, job_id, view="change"):
    wait_for_index()
    return user.get(f"{ADMIN}belay/job/{job_id}/{view}/").content.decode()


@step
def complain(item: str) -> None:
    logger.warning("%s is low", item)


def restock(ctx):
    with suppress(ValueError), transaction.atomic():
        logger.warning("%s is low", "ink")
        raise ValueError
    complain("paper")
    ctx.on_abort(complain, "toner")
    ctx.fail("no stock")


def test_log_is_payload(viewer):
    reader = user_with("view_job", "view_job_payload")
    handle = job(kind="restock")(restock).enqueue()
    _, cleanup_id = drain().job_ids
    for text in (get_page(reader, handle.id), show(handle.id)):
        assert text.count("ink is low") == text.count("paper is low") == 1
        assert "Attempt 1, step complain#1" in text
        assert "level to INFO" in text
    assert json.loads(show(handle.id, "--format=json"))["log"]["lines"][0]["text"] == "ink is low"
    assert "toner is low" in show(cleanup_id)
    assert "is low" not in get_page(viewer, handle.id) + get_page(viewer, handle.id, "progress")
    assert not client.signals(handle.id)
    assert not handle.events()
    assert storage().get_logs([client.fork(handle.id, "complain#1").id]) == [None]
    client.erase_payload(handle.id)
    assert "is low" not in show(handle.id) + get_page(reader, handle.id)


def test_encrypted_job_and_its_cleanup_store_encrypted_logs(settings):
    handle = job(kind="restock", encrypted=True)(restock).enqueue()
    _, cleanup_id = job_ids = drain().job_ids
    assert [list(payload) for payload in storage().get_logs(job_ids)] == [["$enc"], ["$enc"]]
    assert "toner is low" in show(cleanup_id)
    assert "ink is low" in get_page(user_with("view_job", "view_job_payload"), handle.id)
    settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": [b"k" * 32]}
    assert "encrypted with a key that is not available" in show(handle.id)


def test_text_is_escaped():
    handle = jobs.echo.enqueue("done")
    store_log(*claim(), "<i>x</i>\x1b[2J\u202e\nNext:")
    assert r"&lt;i&gt;x&lt;/i&gt;\u001b[2J\u202e" in get_page(
        user_with("view_job", "view_job_payload"), handle.id
    )
    assert "<i>x</i>\\x1b[2J\\u202e\n      Next:" in show(handle.id)


def test_empty_log_is_explained_unless_job_logs_are_off(settings):
    handle = jobs.echo.enqueue("done")
    drain()
    assert "level to INFO" in show(handle.id)
    settings.BELAY = {**settings.BELAY, "JOB_LOGS": False}
    assert "Log:" not in show(handle.id)


def log_first(context, call_next):
    logger.warning("ink is low")
    return call_next(context)


def test_django_task_keeps_only_its_own_messages(settings, caplog):
    for name in ("", "django", "django_tasks"):
        caplog.set_level(logging.DEBUG, name)
    settings.DEBUG = True
    settings.BELAY = {**settings.BELAY, "MIDDLEWARE": [f"{__name__}.log_first"]}
    tasks.noop.enqueue()
    tail = Tail.decode(*storage().get_logs(drain().job_ids))
    assert [line.message.text for line in tail.lines] == ["ink is low"]


def test_arguments_run_no_queries(django_assert_num_queries):
    values = Group(pk=7), Group.objects.all(), SimpleLazyObject(Group.objects.count)
    with django_assert_num_queries(0):
        text = describe_arguments((lambda one, many, lazy: None, values, {}, ()))
    assert text == "one=<auth.Group 7>, many=<QuerySet>, lazy=<SimpleLazyObject>"


def pay(card, amount):
    raise ValueError


async def apay(card, amount):
    raise ValueError


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("function", "amount"),
    [
        (step(sensitive_variables("card")(pay)), "5"),
        (sensitive_variables()(step(pay)), "***"),
        (async_to_sync(step(sensitive_variables("card")(apay))), "5"),
    ],
)
def test_sensitive_variables_are_masked(function, amount):
    handle = job(kind="shop.pay")(lambda: function("4242", 5)).enqueue()
    drain()
    assert f"card=***, amount={amount}" in show(handle.id)


@step(max_attempts=1)
def refund(result: None, card: str):
    raise ValueError


@step(undo=refund)
def charge(card: str) -> None: ...


def test_undo_masks_the_sensitive_arguments_of_its_job():
    @job(kind="shop.order", max_attempts=1)
    @sensitive_variables("card")
    def order(ctx, card: str):
        charge(card)
        ctx.wait_signal("paid")

    handle = order.enqueue("4242")
    drain()
    handle.cancel()
    drain()
    [cleanup] = client.list_jobs(kind="$cleanup:shop.order")
    assert "Arguments: result=None, card=***" in show(cleanup.id)
