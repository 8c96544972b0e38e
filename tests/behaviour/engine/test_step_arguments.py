"""A record answers only the call that made it, whatever the types of its arguments."""

from __future__ import annotations

import asyncio
import csv
import io
import logging
import sys
import tempfile
import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain, cycle, groupby, islice
from unittest.mock import MagicMock

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.core.files.base import ContentFile, File
from django.core.mail import EmailMessage
from django.core.paginator import Paginator
from django.db import models
from django.db.models import Exists, F, OuterRef, Q
from django.test.utils import isolate_apps
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy

from django_belay import approvals, step
from django_belay._compat import django_values
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.step_calls.argument_checks import is_same_work
from django_belay.records.step_history import Header, read_header


@dataclass
class Box:
    item: object


class Plain:
    def __init__(self, item):
        self.item = item


class Client:
    def __init__(self, token):
        self.token, self.calls = token, []


@step
def use(value, action=None):
    return action and action(value)


@step
async def send():
    return "sent"


def cases(**functions):
    return pytest.mark.parametrize("make", functions.values(), ids=functions)


def day(number):
    return datetime(2020, 1, number, tzinfo=UTC)


def run_with(driver, make, number):
    return driver.deploy(lambda ctx: [use(make(number)), use(0), ctx.sleep("a", 1), ctx.sleep("b", 1)]).run()


def evolving_model(version):
    with isolate_apps("django.contrib.auth"):

        class Item(models.Model):
            name = models.TextField()
            if version == 2:
                data, file = models.JSONField(default=dict), models.FileField()
                rank, size = models.IntegerField(db_default=1), models.IntegerField(default=2)

            class Meta:
                app_label = "auth"

    return Item


def compiled(queryset, number):
    if number == 2:
        str(queryset.query)
    return queryset


@cases(
    data=lambda n: {"a": [Box(n)]},
    primary_key=lambda n: User(pk=n),
    recipient=lambda n: EmailMessage(to=[str(n)]),
    copy=lambda n: [EmailMessage(bcc=[str(n)])],
)
def test_different_work_is_a_mismatch(driver, make):
    run_with(driver, make, 1)
    assert run_with(driver, make, 1).errors == []
    error = run_with(driver, make, 2).errors[0]["error"]
    assert "different value for 'value'" in error
    assert "ignore_args" in error
    assert "even if that result is for other data" in error


@pytest.mark.first_case
@cases(
    field=lambda n: User(last_login=day(n)),
    filter=lambda n: User.objects.filter(last_login__lt=day(n)),
    body=lambda n: EmailMessage(body=str(n)),
    name=lambda n: ContentFile("", name=str(n)),
    content=lambda n: ContentFile(str(n)),
    unsaved=lambda n: User(username=str(n)),
    nested=lambda n: {"a": [Box(Group(name=str(n))), Client(n), MagicMock()]},
    queryset=lambda n: User.objects.filter(pk__in=[n], date_joined__lt=day(1)),
    model=lambda n: (User, Group)[n - 1].objects.all(),
    empty=lambda n: User.objects.all() if n == 1 else User.objects.none(),
    sliced=lambda n: User.objects.all()[n:],
    joined=lambda n: User.objects.exclude(groups__name=n),
    subquery=lambda n: User.objects.filter(Exists(Group.objects.filter(pk=OuterRef("pk") + n))),
    union=lambda n: User.objects.union(User.objects.filter(pk=F("pk") * n)),
    raw=lambda n: User.objects.raw("SELECT %s", [n]),
    manager=lambda n: User(pk=n).groups,
    page=lambda n: Paginator("abc", 1).page(n),
    subject=lambda n: EmailMessage(gettext_lazy(str(n))),
    view=lambda n: {"a": n}.items(),
    range=range,
    deque=lambda n: deque([n]),
)
def test_other_data_is_a_divergence(driver, make):
    run_with(driver, make, 1)
    assert run_with(driver, make, 1).errors == []
    assert run_with(driver, make, 2).state == "paused"
    assert "different data in 'value'" in driver.row.errors[0]["error"]


@cases(
    new_field=lambda n: evolving_model(n)(name="a"),
    new_column=lambda n: evolving_model(n).objects.filter(name="a"),
    set_order=lambda n: User.objects.filter(Q(pk=n) | Q(pk=3 - n), pk__in=[n, 3 - n]),
    compiled=lambda n: compiled(Permission.objects.select_related("content_type"), n),
    choice=lambda n: Group(name="a" if n == 1 else models.TextChoices("Name", "a").a),
    decimal=lambda n: Group(name=Decimal("1.5" + "0" * n)),
    plain=lambda n: Client(n),
    batch_order=lambda n: {key: Group(name=str(key)) for key in (n, 3 - n)},
    client=lambda n: Box(Plain(Client([n, threading.Lock()]))),
    logger=lambda n: logging.LoggerAdapter(logging.getLogger("shop"), {"attempt": n}),
    lazy=lambda n: SimpleLazyObject(pytest.fail),
)
def test_same_work_matches(driver, make):
    run_with(driver, make, 1)
    assert run_with(driver, make, 2).errors == []


def objects(name="a"):
    return [Group(name=name), User.objects.filter(groups__in=[1]), EmailMessage("a", "b"), Plain(1)]


def test_stored_hashes_never_change(driver, monkeypatch):
    monkeypatch.setattr(django_values, "VERSION", "0")
    values = [*objects(), User(last_login=day(1), first_name="é", last_name=Decimal("1.5"))]
    driver.deploy(lambda: [use(values), use([Box({"a": day(1)})])]).finish()
    first, plain = map(read_header, driver.store.get_steps(driver.id))
    assert first.hashes["value"] == {
        "data-1-django-0": "811bbcb8bffb2ba3",
        "recipients-1": "e76b320f16a4ed1b",
        "details-1-django-0": "5d2a112706b5aa5b",
    }
    assert (plain.hashes, plain.argument_effects) == (None, None)


def test_only_recipients_are_compared_after_a_django_upgrade(driver, monkeypatch):
    run_with(driver, lambda n: [User.objects.filter(pk=n), EmailMessage(to=["a"])], 1)
    monkeypatch.setattr(django_values, "VERSION", "99.0")
    row = run_with(driver, lambda n: [User.objects.filter(pk=n), EmailMessage(to=["a"])], 2)
    assert row.errors == []
    row = run_with(driver, lambda n: [User.objects.filter(pk=n), EmailMessage(to=["b"])], 2)
    assert "different value for 'value'" in row.errors[0]["error"]


@pytest.mark.parametrize(
    ("version", "name", "is_reported"), [("5.2", "a", False), ("5.2", "b", True), ("6.0", "b", False)]
)
def test_unversioned_hash_is_compared_by_its_own_rule(driver, monkeypatch, version, name, is_reported):
    monkeypatch.setattr(django_values, "VERSION", version)
    record = Header(call="use#1", position="#1", arguments={"value": fingerprint(objects())}).wrap("old")
    record["$call"]["data"] = {"value": ["9d21283951c5bd69", "6c1f617ae726f394"]}
    driver.record({"use#1": record})
    row = driver.deploy(lambda: use(objects(name))).run()
    assert ("different value for 'value'" in str(row.errors), bool(row.errors)) == (is_reported, is_reported)


def test_two_tries_of_a_transaction_may_differ_in_their_details():
    def examine(to, n):
        return Argument([EmailMessage(body=str(n), to=[to]), User(last_login=day(n))], django_values)

    recorded = Header(hashes={"value": examine("a", 1).hashes})
    assert [is_same_work({"value": examine(to, 2)}, recorded) for to in "ab"] == [True, False]


def test_worker_does_not_read_a_long_list_that_an_object_holds(driver):
    reads = []

    class Table(list):
        def __iter__(self):
            reads.append(self)
            return super().__iter__()

    class Importer(Plain):
        @step
        def handle(self):
            pass

    driver.deploy(lambda: [Importer(Table("a" * 201)).handle(), use(Plain(Table("a" * 201)))]).finish()
    assert reads == []


def test_cycle_that_starts_again_is_a_divergence(driver):
    def job(ctx):
        keys = cycle("ab")
        return [use(keys, next), ctx.sleep("pause", 1), use(keys, next)]

    assert "got a cycle in 'value'" in driver.deploy(job).run_until_frozen()


def test_record_without_hashes_matches(driver):
    header = Header(call="use#1", position="#1", arguments={"value": fingerprint(Group())}, version=1)
    driver.record({"use#1": header.wrap("old")})
    assert driver.deploy(lambda: use(Group(name="a"))).finish() == "old"


fake = Plain([])


@pytest.mark.parametrize("is_restarted", [True, False])
def test_clients_and_changed_instances_are_not_reported(driver, is_restarted, monkeypatch):
    def job(ctx):
        if is_restarted:
            monkeypatch.setitem(globals(), "fake", Plain([]))
        group = Group()
        clients = [ctx, ctx.log, MagicMock(), logging.getLogger("shop"), sys.stdout]
        for _ in range(3):
            use(clients)
            use(fake)
            use(Box(fake), lambda box: box.item.item.append(1))
            use([group], lambda groups: setattr(groups[0], "name", "new"))
            use(group)
            use([Group()], lambda groups: setattr(groups[0], "pk", 1))
            ctx.sleep("pause", 1)

    driver.deploy(job).finish()


@cases(
    counter=lambda: use(Plain(1), lambda plain: setattr(plain, "item", 2)),
    buffer=lambda: use(io.StringIO(), lambda file: file.write("a")),
)
def test_replayed_change_is_a_divergence(driver, make):
    assert driver.deploy(lambda ctx: [make(), ctx.sleep("pause", 1)]).run().errors == []
    assert "changed its argument 'value'" in driver.run_until_frozen()


def text_file():
    return io.TextIOWrapper(io.BytesIO(b"a\nb\nc\n"))


@cases(
    generator=lambda: (letter for letter in "abc"),
    reader=lambda: csv.reader("abc"),
    dict_reader=lambda: csv.DictReader(io.StringIO("a\nb\nc\n")),
    text=text_file,
)
@pytest.mark.parametrize("wrap", [iter, lambda rows: chain(islice(rows, 1)), lambda rows: (x for x in rows)])
def test_shared_iterator_is_a_mismatch(driver, make, wrap):
    def job(ctx):
        rows = make()
        return [use(wrap(rows), next), ctx.sleep("pause", 1), use(wrap(rows), next)]

    driver.deploy(job).run()
    assert "that step 'use#1' used" in driver.run().errors[0]["error"]
    assert not any("use#2" in name for name in driver.names)


@cases(
    memory=lambda mode: io.StringIO(),
    named=tempfile.NamedTemporaryFile,
    spooled=tempfile.SpooledTemporaryFile,
)
def test_file_that_lost_its_writes_is_a_mismatch(driver, make):
    def job(ctx):
        with make(mode="w+") as file:
            use(csv.DictWriter(file, ["a"]), csv.DictWriter.writeheader)
            ctx.sleep("pause", 1)
            file.seek(0)
            use(File(file))

    assert "Open and write the file in one step" in driver.deploy(job).run_until_frozen()
    driver.accept_divergence()
    assert "that step 'use#1' used" in driver.run_until_frozen()


def test_streams_that_a_replay_does_not_affect(driver):
    def job(ctx):
        text, content, chunked, unread = text_file(), ContentFile("ab"), ContentFile("ab"), iter("a")
        for _, group in groupby("aab"):
            ctx.sleep("pause", 1)
            text.seek(0)
            use(unread)
            values = [use(group, list), use(iter("a"), next), use(text, next), use(text, next)]
            values += use(content, lambda file: file.read(1)), use(chunked, lambda file: next(file.chunks()))
        return values

    assert driver.deploy(job).finish() == [["b"], "a", "a\n", "b\n", "b", "ab"]


@cases(
    step=send,
    approval=lambda: approvals.arequest("Pay?").close(),
    nested=lambda: use(1, lambda _: not send()),
)
@pytest.mark.parametrize("is_async", [False, True])
def test_step_that_is_never_awaited_fails_the_job(driver, make, is_async):
    def job():
        with suppress(Exception):
            make()

    async def async_job():
        await asyncio.to_thread(job)

    row = driver.deploy(async_job if is_async else job).run()
    assert (row.state, driver.names) == ("failed", [])
    assert "never awaited" in row.errors[0]["error"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_cancelled_step_need_not_be_awaited(driver):
    async def job(ctx):
        async def later(call=None):
            call = call or send()
            await ctx.wait_signal("never")
            await call

        asyncio.create_task(send()).cancel()
        asyncio.create_task(approvals.arequest("Pay?")).cancel()
        return await ctx.first(given=later(send()), own=later(), now=send())

    assert driver.deploy(job).finish() == ["now", "sent"]
