"""The release check reports a stored compensation exactly if its cleanup job could not call it."""

import json
import sys
from contextlib import suppress
from io import StringIO
from types import ModuleType

import pytest
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_belay import client, conf, step
from django_belay.db import storage_for_client
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, fail_once, start

clock = programs.clock

MONEY = """
@step
def refund(order: int, result: str):
    done.append("refund")

@step(undo=refund)
def charge(order: int) -> str:
    return "ch_1"
"""
RENAMED = MONEY.replace("refund(", "repay(").replace("=refund", "=repay")
MOVED = "The compensation 'refund' is no longer a step of old_money."
REJECTED = "The compensation 'refund' no longer accepts its stored arguments."
money = None


def release(source, name="old_money"):
    """Replace the module that has the steps, as a new process would have it."""
    global money
    unload()
    money = sys.modules[name] = ModuleType(name)
    vars(money).update(step=step, done=done, fail_once=fail_once, Group=Group)
    exec(source, vars(money))


def unload():
    global money
    money = None
    for name in ("old_money", "new_money"):
        vars(sys.modules.pop(name, ModuleType(name))).clear()


@pytest.fixture(autouse=True)
def first_release():
    release(MONEY)
    yield
    unload()


def stay(ctx):
    money.charge(1)
    ctx.wait_signal("go")


def check(*options):
    """Return the IDs of the jobs that don't match, by difference."""
    out = StringIO()
    with suppress(SystemExit):
        call_command("belay_replay", "--unfinished", "--format=json", *options, stdout=out, stderr=StringIO())
    report = json.loads(out.getvalue())
    assert report["agrees"] == (not report["groups"])
    return {group["difference"]: group["ids"] for group in report["groups"]}


def assert_check_predicts_cleanup(handle, difference, refunds=1):
    steps, before = handle.steps(), list(done)
    assert check() == ({difference: [handle.id]} if difference else {})
    assert client.replay(handle.id).difference == difference
    assert (handle.steps(), done) == (steps, before)
    handle.cancel()
    drain()
    assert done.count("refund") == (0 if difference else refunds)
    if difference:
        assert cleanup_jobs()[0].job.errors[-1]["difference"] == difference


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("source", "module", "difference"),
    [
        (MONEY, "old_money", None),
        (MONEY, "new_money", MOVED),
        (RENAMED, "old_money", MOVED),
        (RENAMED.replace("@step\n", "@step(name='refund')\n"), "old_money", None),
        (MONEY.replace("order: int, result", "order: list, result"), "old_money", REJECTED),
        (MONEY.replace("order: int, result", "result"), "old_money", REJECTED),
        (MONEY.replace("result: str", "result: str, note: str = ''"), "old_money", None),
        (MONEY.replace(", result: str", ""), "old_money", None),
        (
            MONEY.replace("(undo=refund)", ""),
            "old_money",
            "The compensation 'refund' is no longer the undo of a step 'charge'.",
        ),
    ],
    ids="same moved renamed keeps-name type removed default no-result detached".split(),  # noqa: SIM905
)
def test_changed_undo(source, module, difference):
    handle = start(stay)
    release(source, module)
    assert_check_predicts_cleanup(handle, difference)


def test_moved_undo_that_its_old_module_imports():
    handle = start(stay)
    release(MONEY, "new_money")
    sys.modules["old_money"] = ModuleType("old_money")
    sys.modules["old_money"].refund = money.refund
    assert_check_predicts_cleanup(handle, None)


def test_result_of_a_call_that_a_replay_skips():
    def nested(ctx):
        ctx.step("pay", money.charge, 1)
        ctx.wait_signal("go")

    handle = start(nested)
    release(MONEY.replace("-> str", "-> int"))
    assert_check_predicts_cleanup(handle, REJECTED)


def test_step_that_only_the_job_defines_is_not_found():
    handle = start(stay)
    release(MONEY.replace("@step(undo=refund)\n", ""))
    kept = []

    def lazy(ctx):
        kept.append(step(undo=money.refund)(money.charge))
        kept[-1](1)
        ctx.wait_signal("go")

    deploy(lazy)
    assert_check_predicts_cleanup(
        handle, "The compensation 'refund' is no longer the undo of a step 'charge'."
    )


def test_on_abort_before_the_first_step():
    def declares(ctx):
        ctx.on_abort(money.refund, 1, "ch_1")
        raise ConnectionError

    handle = start(declares)
    assert check() == {}
    release(MONEY, "new_money")
    assert_check_predicts_cleanup(handle, MOVED)


def test_withdrawn_undo_may_move():
    def final(ctx):
        money.charge(1)
        ctx.withdraw_undo(money.charge, 1)
        ctx.wait_signal("go")

    handle = start(final)
    release(MONEY, "new_money")
    assert_check_predicts_cleanup(handle, None, refunds=0)


FLAKY = MONEY.replace('return "ch_1"', 'fail_once()\n    return "ch_1"').replace(
    "=refund", "=refund, backoff=[60]"
)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("source", "module"), [(FLAKY, "new_money"), (RENAMED, "old_money")], ids=["moved", "renamed"]
)
def test_unfinished_step_stores_its_changed_undo(clock, source, module):
    release(FLAKY)
    handle = start(stay)
    release(source, module)
    assert check() == {}
    clock.advance(60)
    drain()
    assert handle.refresh().state == "awaiting"
    assert_check_predicts_cleanup(handle, None)


def test_undo_of_an_unfinished_step_that_would_run():
    source = FLAKY.replace("undo=refund", "undo=refund, undo_unfinished=True")
    release(source)
    handle = start(stay)
    release(source, "new_money")
    assert_check_predicts_cleanup(handle, MOVED)


def test_encrypted_arguments():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        handle = start(stay, encrypted=True)
        assert check() == {}
        release(MONEY.replace("order: int, result", "order: list, result"))
        assert_check_predicts_cleanup(handle, REJECTED)


def test_model_of_an_instance_must_exist_but_its_row_is_not_read(monkeypatch):
    release(MONEY.replace("order: int", "order: Group"))
    group = Group.objects.create(name="guests")

    def books(ctx):
        money.charge(group)
        ctx.wait_signal("go")

    handle = start(books)
    with CaptureQueriesContext(connection) as queries:
        assert check() == {}
    assert not [query for query in queries if "auth_group" in query["sql"]]
    monkeypatch.delitem(Group._meta.apps.all_models["auth"], "group")
    assert check() == {"Loading the arguments of the compensation 'refund' raised LookupError.": [handle.id]}


@pytest.mark.first_case
@pytest.mark.parametrize("original", ["waits", "is cancelled", "succeeds", "withdraws"])
def test_shared_undo_counts_unless_the_other_job_keeps_the_work(original):
    def shares(ctx):
        money.charge(1)
        do("confirm")
        if ctx.wait_signal("go") == "final":
            ctx.withdraw_undo(money.charge, 1)
            ctx.wait_signal("never")

    handle = start(shares)
    fork = client.fork(handle.id, "do#2")
    if original == "is cancelled":
        handle.cancel()
    elif original != "waits":
        handle.signal("go", "final" if original == "withdraws" else None)
    drain()
    release(MONEY, "new_money")
    expected = {"waits": {MOVED: [fork.id, handle.id]}, "is cancelled": {MOVED: [fork.id]}}
    assert check() == expected.get(original, {})
    for one in (handle, fork):
        one.cancel()
    drain()
    assert any(one.job.errors for one in cleanup_jobs()) == (original in expected)


@pytest.mark.parametrize("options", [[], ["--kind", "programs.main"]])
def test_cleanup_that_has_not_finished(options):
    handle = start(stay)
    handle.cancel()
    assert check(*options) == {}
    release(MONEY, "new_money")
    assert check(*options) == {MOVED: [handle.id]}
    CleanupScanner(storage_for_client().storage).scan(conf.clock().now())
    [cleanup] = cleanup_jobs()
    assert check(*options) == {MOVED: [cleanup.id]}
    assert check("--kind", "programs.later") == {}
    drain()
    assert check(*options) == {MOVED: [cleanup.id]}
    release(MONEY)
    assert check(*options) == {}


def test_cleanup_of_a_job_that_was_retried_runs_nothing():
    handle = start(stay)
    handle.cancel()
    CleanupScanner(storage_for_client().storage).scan(conf.clock().now())
    handle.retry()
    release(MONEY, "new_money")
    assert check() == {MOVED: [handle.id]}


def test_unchanged_job_that_passes_an_instance_to_on_abort_agrees():
    release("@step\ndef disband(group: Group): pass")
    pk = Group.objects.create(name="guests").pk

    def function(ctx):
        ctx.on_abort(money.disband, Group.objects.get(pk=pk))
        ctx.wait_signal("go")

    assert (start(function).refresh().state, check()) == ("awaiting", {})
