"""A parent, a dependent and the next holder of a unique key wait for the undos of a job that has failed."""

import asyncio

import pytest
from django.db import connection, transaction

from django_belay import client, current_context, job, step
from django_belay.exceptions import JobError
from django_belay.testing import drain
from django_belay.workflows import Workflow
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import belay_jobs, down
from tests.integration.api.programs import deploy, do, done, later

clock, outage = programs.clock, accidents.outage
IN_ORDER = ["reserve", "release", "reserve", "pay"]


@job(kind="undos.post", serial="ledger")
def post():
    done.append("post")


@step(max_attempts=1)
def release():
    ctx = current_context()
    ctx.sleep("slow", 1)
    if "release" in down:
        ctx.fail("The airline is down.")
    if "posts" in down:
        ctx.call(post)
    done.append("release")


@step(undo=release)
def reserve():
    done.append("reserve")


@job(kind="undos.book")
def book(ctx, card: str):
    reserve()
    if card == "expired":
        ctx.fail("Declined.")
    do("pay")


def calls(ctx):
    try:
        ctx.call(book, "expired")
    except JobError:
        ctx.call(book, "backup")


def spawns(ctx):
    ctx.map_children("first", book, [{"card": "expired"}], return_exceptions=True)
    ctx.call(book, "backup")


async def gathers(ctx):
    await asyncio.gather(ctx.call(book, "expired"), ctx.sleep("pause", 0.5), return_exceptions=True)
    await ctx.call(book, "backup")


def start_parent(function=calls, **options):
    return deploy(function, **options).enqueue()


def start_dependent(*between):
    flow = Workflow()
    last = flow.add("first", book, "expired")
    for name in between:
        last = flow.add(name, later, name, deps=last)
    flow.add("second", book, "backup", deps=last, ignore=["failed", "cancelled"])
    flow.enqueue()
    return max(client.list_jobs(kind="undos.book"), key=lambda one: one.id)


def start_next_holder(**options):
    book.using(unique="seat", **options).enqueue("expired")
    drain(limit=1)
    return book.using(unique="seat", **options).enqueue("backup")


def start_member():
    book.using(unique="seat").enqueue("expired")
    drain(limit=1)
    flow = Workflow()
    flow.add("second", book.using(unique="seat"), "backup")
    flow.enqueue()
    return max(client.list_jobs(kind="undos.book"), key=lambda one: one.id)


STARTS = {
    "call": start_parent,
    "spawn": lambda: start_parent(spawns),
    "gather": lambda: start_parent(gathers),
    "serial parent": lambda: start_parent(serial="ledger"),
    "dependent": start_dependent,
    "indirect dependent": lambda: start_dependent("ticket"),
    "unique": start_next_holder,
    "unique member": start_member,
    "unique and serial": lambda: start_next_holder(serial="seats"),
}


@pytest.mark.first_case
@pytest.mark.parametrize("name", STARTS)
def test_the_undo_comes_first(name):
    handle = STARTS[name]()
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("succeeded", IN_ORDER)


@pytest.mark.postgres
@pytest.mark.django_db(transaction=True)
def test_the_undo_comes_before_a_call_from_a_serializable_transaction():
    book.using(unique="seat").enqueue("expired")
    drain(limit=1)
    with transaction.atomic():
        connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        handle = book.using(unique="seat").enqueue("backup")
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("succeeded", IN_ORDER)


@pytest.mark.first_case
@pytest.mark.parametrize("action", ["retry", "dismiss"])
@pytest.mark.parametrize("name", ["call", "dependent", "unique", "unique member"])
def test_failed_cleanup_holds_the_job_and_its_page_says_so(name, action, clock):
    down.add("release")
    handle = STARTS[name]()
    drain(with_scheduled=True, raise_failures=False)
    [cleanup] = client.list_jobs(kind="$cleanup:undos.book")
    assert (cleanup.state, done) == ("failed", ["reserve"])
    status = belay_jobs("show", handle.id)
    assert str(cleanup.id) in status
    assert "dismiss" in status
    down.clear()
    belay_jobs(action, cleanup.id)
    clock.advance(60)
    drain(with_scheduled=True)
    expected = IN_ORDER if action == "retry" else ["reserve", "reserve", "pay"]
    assert (handle.refresh().state, done) == ("succeeded", expected)


@pytest.mark.first_case
@pytest.mark.parametrize("is_ancestor", [False, True])
def test_parent_does_not_wait_for_an_undo_that_needs_its_serial_key(is_ancestor, clock):
    down.add("posts")
    middle = deploy(calls, "programs.middle")
    handle = start_parent((lambda ctx: ctx.call(middle)) if is_ancestor else calls, serial="ledger")
    drain(with_scheduled=True)
    clock.advance(5)
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("succeeded", ["reserve", "reserve", "pay", "post", "release"])


def test_on_failure_does_not_wait():
    down.add("release")
    alert = deploy(lambda: done.append("alert"), "programs.alert")
    deploy(lambda ctx: [reserve(), ctx.fail("Declined.")], on_failure=alert).enqueue()
    drain()
    assert done == ["reserve", "alert"]


def test_key_of_a_job_without_undos_is_free_at_once():
    refuse = deploy(lambda ctx: ctx.fail("No."), unique="seat")
    refuse.enqueue()
    drain(raise_failures=False)
    assert refuse.enqueue().state == "ready"
