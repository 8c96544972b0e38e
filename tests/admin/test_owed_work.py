"""A cleanup job that has not finished stays visible, however old it is and whoever has retried its job."""

from datetime import timedelta

import pytest
from django.urls import reverse

from django_belay import Budget, Cost, bulk, client, conf, step
from django_belay._api.formatting import DisplayCount
from django_belay.admin.tabs import get_tab_count
from django_belay.contract.actions import Retry
from django_belay.contract.state import TERMINAL
from django_belay.db import storage_for_client
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.exceptions import Fail
from django_belay.failures import group_failures
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Failure, Job
from django_belay.problems import find_problems
from django_belay.records.retention import RetentionPolicy
from django_belay.testing import drain
from tests.admin.helpers import page_text
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.conftest import restore_registry  # noqa: F401 - a fixture
from tests.integration.api.programs import cleanup_jobs, done, failures, start

pytestmark = pytest.mark.release

clock = programs.clock


@step
def free_room():
    if failures["outage"]:
        raise Fail("down")
    done.append("freed")


@step(undo=free_room)
def hold_room():
    done.append("held")


def offer(ctx):
    hold_room()
    ctx.wait_signal("go")


def cancel_offer(*, is_down):
    failures["outage"] = is_down
    handle = start(offer)
    handle.cancel()
    drain()
    return handle


def retry_as_another_sdk(handle, monkeypatch):
    """Retry a job without reading its steps (§8.6)."""
    with monkeypatch.context() as patch:
        patch.setattr("django_belay.records.resumption.find_refusal", lambda *args, **kwargs: None)
        patch.setattr("django_belay.storage.postgres.control._exclude_cleanups", lambda *args: None)
        assert storage_for_client().storage.control(Retry(), [handle.id], now=conf.clock().now())[0].done


def prune(clock):
    clock.advance(3600)
    while storage_for_client().storage.prune_jobs(
        RetentionPolicy(dict.fromkeys(TERMINAL, timedelta(0))), now=clock.now()
    ):
        pass


def list_failing():
    wait_for_index()
    return [problem.text for problem in find_problems() if problem.key == "failing:$cleanup:programs.main"]


def test_failed_cleanup_is_reported_until_it_is_dismissed(clock, admin_client):
    handle = cancel_offer(is_down=True)
    [cleanup] = cleanup_jobs()
    prune(clock)
    [text] = list_failing()
    assert "Work remains to be undone." in text
    assert "Work remains to be undone." in belay_jobs("show", cleanup.id)
    assert "already undone" not in belay_jobs("fork", handle.id, "--dry-run")
    page = page_text(admin_client.get(reverse("admin:belay_job_change", args=[handle.id])))
    assert f"Its cleanup job {cleanup.id} did not succeed" in page
    belay_jobs("dismiss", cleanup.id)
    prune(clock)
    assert (list_failing(), client.list_jobs()) == ([], [])


def enqueue_cleanup():
    """Cancel a job, and return it with its cleanup job, which has not started."""
    handle = start(offer)
    handle.cancel()
    CleanupScanner(storage_for_client().storage).scan(conf.clock().now())
    [cleanup] = cleanup_jobs()
    return handle, client.get(cleanup.id)


@pytest.mark.parametrize(("action", "work"), [("retry", ["held", "freed"]), ("dismiss", ["held"])])
def test_cancelled_cleanup_is_reported_until_it_is_resolved(clock, admin_client, action, work):
    _, cleanup = enqueue_cleanup()
    cleanup.cancel()
    prune(clock)
    [text] = list_failing()
    assert "job was cancelled. Work remains to be undone." in text
    assert [row.pk for row in Job.objects.unresolved()] == [cleanup.id]
    assert get_tab_count(Failure) == DisplayCount(1)
    [group] = group_failures().groups
    assert (group.failed, group.retrying, group.sample_id) == (1, 0, cleanup.id)
    belay_jobs(action, cleanup.id)
    drain()
    prune(clock)
    assert (list_failing(), client.list_jobs(), done) == ([], [], work)


@pytest.mark.parametrize("is_erased", [False, True])
def test_cleanup_that_cancels_itself_is_not_owed(clock, is_erased):
    handle, cleanup = enqueue_cleanup()
    handle.retry()
    drain()
    if is_erased:
        assert bulk.erase_payload(bulk.where(ids=[cleanup.id]))[0].done
    assert (cleanup.refresh().state, list_failing()) == ("cancelled", [])
    prune(clock)
    assert [one.id for one in client.list_jobs()] == [handle.id]


@pytest.mark.parametrize("action", ["retry", "dismiss"])
def test_fork_waits_for_a_cancelled_cleanup(clock, action):
    fork = start(offer).fork("hold_room", replace=True)
    CleanupScanner(storage_for_client().storage).scan(conf.clock().now())
    [cleanup] = cleanup_jobs()
    client.cancel(cleanup.id)
    drain()
    if action == "dismiss":
        client.erase_payload(cleanup.id)
        clock.advance(60)
        drain()
    assert (fork.refresh().state, done) == ("awaiting", ["held"])
    getattr(client, action)(cleanup.id)
    drain()
    clock.advance(60)
    drain()
    assert done == (["held", "freed", "held"] if action == "retry" else ["held", "held"])


def test_cancelled_fork_that_has_not_started_undoes_the_work_that_it_took_over():
    fork = start(offer).fork(replace=True)
    fork.cancel()
    drain()
    assert done == ["held", "freed"]


@step(cost=Cost(tokens=10))
def translate():
    pass


@step(cost=Cost(tokens=1))
def retract():
    pass


@step(undo=retract)
def draft():
    """An exceeded budget stops this step's undo, which has a cost."""


def test_nothing_is_owed_once_the_job_is_retried_with_a_higher_budget():
    def costly_offer(ctx):
        draft()
        translate()
        offer(ctx)

    handle = start(costly_offer, budget=Budget(tokens=5))
    [cleanup] = cleanup_jobs()
    assert "Work remains to be undone." in list_failing()[0]
    handle.retry(budget=Budget(tokens=50))
    drain()
    assert "Work remains to be undone." not in list_failing()[0] + belay_jobs("show", cleanup.id)


def test_advice_ignores_the_cleanup_job_that_another_sdks_retry_caused(monkeypatch):
    handle = cancel_offer(is_down=False)
    retry_as_another_sdk(handle, monkeypatch)
    drain()
    second, _first = cleanup_jobs()
    shown = belay_jobs("show", handle.id)
    assert ("partly undone" in shown, f"belay_jobs fork {handle.id}" in shown) == (False, True)
    assert "This cleanup cannot run again." in belay_jobs("show", second.id)


@pytest.mark.parametrize("has_failed_again", [False, True])
def test_fork_waits_for_the_first_cleanup_after_another_sdks_retry(clock, monkeypatch, has_failed_again):
    handle = cancel_offer(is_down=True)
    [first] = cleanup_jobs()
    retry_as_another_sdk(handle, monkeypatch)
    if has_failed_again:
        drain()
        assert f"Its cleanup job {first.id} did not succeed" in belay_jobs("show", handle.id)
    else:
        handle.freeze()
    handle.fork()
    drain()
    assert done == ["held"]
    handle.unfreeze()
    drain()
    failures.clear()
    first.retry()
    clock.advance(60)
    drain()
    assert done == ["held", "freed", "held"]
