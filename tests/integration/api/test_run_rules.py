"""Every run of a job follows the rules that its step history states, whichever call made the first record."""

import pytest
from django.db import transaction
from django.urls import get_script_prefix

from django_belay import client, conf, job, step
from django_belay.records.reserved import RULES
from django_belay.testing import drain
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db(transaction=True)

AMOUNTS = {"carmen": 1, "bo": 2, "alice": 3}
CURRENT = ("/portal/", ["bo", "alice", "carmen"])
seen = []


@pytest.fixture(autouse=True)
def under_a_prefix(settings):
    settings.FORCE_SCRIPT_NAME = "/portal"
    seen.clear()


@step
def plain() -> None:
    pass


@step(atomic=True)
def atomic() -> None:
    pass


@step(undo=plain)
def with_undo() -> None:
    pass


@step
def failing() -> None:
    raise ConnectionError


@job(kind="run_rules.child")
def child():
    pass


def catch_a_failure(ctx):
    try:
        failing()
    except ConnectionError:
        plain()


def in_a_transaction(ctx):
    with transaction.atomic():
        ctx.step("first", lambda: transaction.on_commit(list))


FIRST_CALLS = {
    "step": lambda ctx: plain(),
    "atomic_step": lambda ctx: atomic(),
    "undo": lambda ctx: with_undo(),
    "failure": catch_a_failure,
    "named_step": lambda ctx: ctx.step("first", int),
    "named_atomic_step": lambda ctx: ctx.step("first", int, atomic=True),
    "transaction": in_a_transaction,
    "now": lambda ctx: ctx.now(),
    "enqueue": lambda ctx: child.enqueue(),
    "spawn": lambda ctx: ctx.spawn("first", child),
    "clear_signal": lambda ctx: ctx.clear_signal("stale"),
    "receive": lambda ctx: ctx.receive(),
    "wait": lambda ctx: None,
}


@job(kind="run_rules.look", backoff=[0])
def look(ctx, first: str):
    seen.append((get_script_prefix(), [name for name in ctx.meta if name in AMOUNTS]))
    FIRST_CALLS[first](ctx)
    if ctx.attempt == 1 and first != "wait":
        raise ConnectionError
    ctx.wait_signal("go")


def list_rule_records(handle):
    return [one.name for one in storage().get_steps(handle.id) if one.name.startswith(RULES)]


@pytest.mark.first_case
@pytest.mark.parametrize("first", FIRST_CALLS)
def test_later_runs_see_the_same(first):
    handle = look.using(meta=AMOUNTS).enqueue(first)
    handle.send()
    drain(with_scheduled=True)
    handle.signal("go")
    drain()
    assert client.replay(handle.id).agrees
    assert (handle.refresh().state, seen) == ("succeeded", [CURRENT] * (3 if first == "wait" else 4))
    assert get_script_prefix() == "/"


@pytest.mark.parametrize("first", ["step", "named_step"])
def test_fork_sees_what_the_original_saw(first):
    handle = look.using(meta=AMOUNTS).enqueue(first)
    drain(with_scheduled=True)
    handle.fork()
    drain(with_scheduled=True)
    assert seen == [CURRENT] * 4


def test_job_that_started_without_a_prefix_keeps_its_links(settings):
    settings.FORCE_SCRIPT_NAME = None
    handle = look.enqueue("wait")
    drain()
    settings.FORCE_SCRIPT_NAME = "/portal"
    handle.signal("go")
    drain()
    client.replay(handle.id)
    assert seen == [("/", [])] * 3


def test_rules_take_a_record_only_if_they_matter_and_no_header_can_state_them(settings):
    def run(first, amounts):
        handle = look.using(meta=amounts).enqueue(first)
        drain(with_scheduled=True)
        return list_rule_records(handle)

    assert run("step", AMOUNTS) == []
    assert run("named_step", {"a": 1}) == [RULES + "urls"]
    settings.FORCE_SCRIPT_NAME = None
    assert run("named_step", AMOUNTS) == ([RULES + "jsonb"] if conf.get().journal else [])
