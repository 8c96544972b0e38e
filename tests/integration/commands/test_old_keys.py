"""Commands say to check with the service if an unanswered call has an idempotency key that is more than a day old."""

import json
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connections
from django.test.utils import CaptureQueriesContext

from django_belay import client, conf, step
from django_belay.explanation.old_keys import find_old_calls
from django_belay.failures import stored_jobs
from django_belay.inspection.waiting import wait_for_index
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import deploy, do, done
from tests.integration.commands.advice_helpers import start
from tests.integration.commands.old_keys_helpers import LATE, WARNING, charge, payment
from tests.integration.commands.show_helpers import show

clock = programs.clock


@step
def refund():
    pass


@step(undo=refund, no_effect_on=LookupError)
def book(error: str):
    raise {"timeout": TimeoutError, "sold out": LookupError}[error]


def run(*arguments):
    """Return the output and the warnings of ``belay_jobs``."""
    wait_for_index()
    call_command("belay_jobs", *map(str, arguments), stdout=(out := StringIO()), stderr=(err := StringIO()))
    return out.getvalue(), err.getvalue()


def test_show_warns_after_a_day(clock):
    handle = start(lambda ctx: charge())
    clock.advance(timedelta(hours=23))
    assert WARNING not in show(handle.id)
    clock.advance(timedelta(hours=2))
    assert f"more than a day old: charge#1 in job {handle.id}. {WARNING}" in show(handle.id)
    assert len(done[0]) <= 42


def caught(ctx):
    with suppress(TimeoutError):
        charge()
    do("invoice")
    raise LookupError


@step
def try_card():
    with suppress(TimeoutError):
        charge()


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("main", "warns"),
    [
        pytest.param(lambda ctx: book("timeout"), True, id="undo"),
        pytest.param(lambda ctx: step(name="outer")(lambda: charge())(), True, id="nested"),
        pytest.param(lambda ctx: ctx.call(payment), True, id="child"),
        pytest.param(lambda ctx: book("sold out"), False, id="no effect"),
        pytest.param(lambda ctx: [charge(True), do("ship", flaky=True)], False, id="answered"),
        pytest.param(caught, False, id="caught"),
        pytest.param(lambda ctx: [try_card(), 1 / 0], False, id="in a finished step"),
    ],
)
def test_only_a_keyed_call_that_would_run_again_counts(clock, main, warns):
    handle = start(main)
    clock.advance(LATE)
    assert (WARNING in show(handle.id)) == warns


def test_age_is_that_of_the_first_attempt_not_of_the_job(clock):
    handle = start(lambda ctx: [ctx.wait_signal("go"), charge()])
    clock.advance(timedelta(days=9))
    assert (programs.finish(handle), WARNING in show(handle.id)) == ("failed", False)
    clock.advance(timedelta(hours=20))
    deploy(lambda ctx: [ctx.wait_signal("go"), do("screen"), charge()])
    handle.retry()
    drain()
    clock.advance(timedelta(hours=5))
    assert "1 call has no result, and its idempotency key is more than a day old: charge#2 in" in show(
        handle.id
    )


@pytest.mark.first_case
@pytest.mark.parametrize("by_id", [True, False])
@pytest.mark.parametrize("action", ["retry", "unfreeze"])
def test_action_skips_a_job_with_an_old_call(clock, action, by_id):
    old = start(lambda ctx: charge())
    clock.advance(LATE)
    new = start(lambda ctx: charge())
    if action == "unfreeze":
        for handle in old, new:
            handle.retry(confirm=True)
            handle.freeze()
    selection = (old.id, new.id) if by_id else ("--kind", "programs.main")
    preview, advice = run(action, *selection, "--dry-run")
    assert f"Job {old.id}: {action} skipped: a call has had no result for over a day ('charge#1')" in preview
    assert "add --confirm" in advice
    assert json.loads(run(action, *selection, "--format", "json")[0])["done"] == 1
    assert [handle.refresh().state == "ready" for handle in (old, new)] == [False, True]
    run(action, *selection, "--confirm")
    assert old.refresh().state == "ready"


def test_retry_needs_confirmation_for_children_only_if_it_includes_them(clock):
    handle = start(lambda ctx: ctx.call(payment))
    [child] = client.list_jobs(parent_id=handle.id)
    clock.advance(LATE)
    assert "1 would be done" in run("retry", handle.id, "--dry-run")[0]
    assert (
        f"Job {child.id}: retry skipped: a call has had no result" in run("retry", handle.id, "--children")[0]
    )
    assert "2 done" in run("retry", handle.id, "--children", "--confirm")[0]


def test_jobs_share_their_queries(clock):
    ids = payment.enqueue_many([{}] * 30).ids
    drain()
    clock.advance(LATE)
    wait_for_index()
    with CaptureQueriesContext(connections[stored_jobs().db]) as queries:
        found = find_old_calls(stored_jobs(), ids, conf.clock().now())
    assert (found, len(queries)) == ({job_id: ["charge#1"] for job_id in ids}, 1)
