"""What the sweeper does with old failures under the default settings."""

from datetime import timedelta

import pytest

from django_belay import client, conf, current_context, job, step
from django_belay.db import storage_for_client
from django_belay.engine.services import Services
from django_belay.engine.supervisor import pruner
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.registry import registry
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import cleanup_jobs, done, failures

clock = programs.clock


@job(max_attempts=1, kind="pay_out")
def pay_out():
    if failures["outage"]:
        raise ConnectionError
    done.append("paid")


@step
def give_back():
    current_context().call(pay_out)


@step(undo=give_back)
def charge():
    pass


def fail_payouts(count=1):
    failures["outage"] = 1
    ids = [pay_out.enqueue().id for _ in range(count)]
    drain()
    return ids


def sweep(clock, days):
    """Prune after some days, and return the IDs of the jobs that remain."""
    storage = storage_for_client().storage
    sweeper = pruner.Pruner(
        Services(storage=storage, clock=clock, registry=registry, options=conf.worker_options())
    )
    clock.advance(timedelta(days=days))
    for _ in range(2):
        sweeper.begin(clock.now())
        while sweeper.prune():
            pass
    wait_for_index()
    return sorted(one.id for one in client.list_jobs())


def list_problems():
    return {problem.key: problem.text for problem in find_problems()}


def test_failed_job_stays_a_problem_but_a_task_is_pruned(clock):
    tasks = pytest.importorskip("tests.app.tasks")
    [payout] = fail_payouts()
    failed_tasks = [
        int(tasks.fails.using(max_attempts=1).enqueue("down").id),
        client.enqueue_job(tasks.fails.module_path, {"args": ["down"]}, max_attempts=1).id,
    ]
    drain()
    assert sweep(clock, 6) == [payout, *failed_tasks]
    assert sweep(clock, 2) == [payout]
    assert list(list_problems()) == ["failing:pay_out"]
    failures.clear()
    client.retry(payout)
    drain()
    assert done == ["paid"]


def test_period_for_failed_jobs_applies_to_problems(clock):
    fail_payouts()
    with override_belay(RETENTION={"failed": "7d"}):
        assert sweep(clock, 8) == []


def test_failures_beyond_the_bound_are_reported(clock, monkeypatch, caplog):
    monkeypatch.setattr(pruner, "MAX_PROBLEMS", 1)
    first, second, last = fail_payouts(3)
    assert sweep(clock, 8) == [last]
    assert f"will be deleted: {first}, {second}." in caplog.text
    assert "(2 affected)" in list_problems()["discarded:pay_out"]
    client.clear_signal("$discarded", "pay_out")
    assert "discarded:pay_out" not in list_problems()


@pytest.mark.first_case
@pytest.mark.parametrize("periods", [{}, {"failed": "1d"}])
def test_old_cleanup_job_still_has_its_failed_child(clock, periods):
    def order(ctx):
        charge()
        ctx.fail("sold out")

    failures["outage"] = 1
    programs.start(order)
    with override_belay(RETENTION=periods):
        sweep(clock, 400)
    failures.clear()
    belay_jobs("retry", str(cleanup_jobs()[0].id), "--children")
    drain()
    assert (done, cleanup_jobs()[0].state) == (["paid"], "succeeded")
