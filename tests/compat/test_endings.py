"""The rules about how jobs end and how long they stay apply to the jobs that 1.5 stored."""

import django
import pytest

from tests.compat.previous import run

pytestmark = pytest.mark.release

API = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
SETTINGS = 'TASKS = {"default": {"BACKEND": "django_belay.tasks_backend.BelayBackend"}}'
JOBS = f"""
    from contextlib import suppress
    from datetime import UTC, datetime, timedelta
    from {API} import task
    from django_belay.testing import drain, simulated_time

    def act(name):
        note(name)
        if not Path("up").exists():
            raise ConnectionError

    @job(max_attempts=1)
    def transfer():
        act("transfer")

    @job(max_attempts=1, unique="payout")
    def pay_out(ctx):
        ctx.call(transfer)

    @task
    def mail(name):
        act(name)

    @job(unique="collect")
    def collect(ctx):
        ctx.receive()

    @job(max_attempts=1)
    def newsletter():
        note("newsletter")
        wait_for("never")

    def store():
        with simulated_time(datetime.now(UTC) - timedelta(days=8)):
            pay_out.enqueue()
            mail.using(max_attempts=1).enqueue("old task")
            drain()
        handle = collect.enqueue()
        handle.send("read"), handle.send("unread")
        drain()
        mail.enqueue("plain task")
        mail.using(max_attempts=2).enqueue("retried task")
        newsletter.enqueue()
"""


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_jobs_of_1_5_end_by_the_current_rules(project, get_source):
    project.create(JOBS, SETTINGS, SHUTDOWN_GRACE=0, BACKOFF=[0])
    run(project, get_source("1.5"), "store()")
    project.manage("belay_sweeper")
    assert [one["state"] for one in project.jobs() if one["kind"].endswith("mail")] == ["ready", "ready"]
    problems = project.python("from django_belay.problems import find_problems; print(find_problems())")
    assert "failing:shop.pay_out" in problems
    assert "unread:" in problems

    worker = project.start_worker()
    project.until(lambda: "newsletter" in project.notes())
    project.until(
        lambda: all(one["state"] == "failed" for one in project.jobs() if one["kind"].endswith("mail"))
    )
    worker.terminate()
    assert worker.wait(60) == 0
    project.write("up")
    [payout] = project.python("print(*(one.id for one in client.list_jobs(kind='shop.pay_out')))").split()
    project.manage("belay_jobs", "retry", payout, "--children")
    project.work()

    states = {one["kind"]: one["state"] for one in project.jobs()}
    assert (states["shop.pay_out"], states["shop.newsletter"]) == ("succeeded", "failed")
    assert sorted(project.notes()) == sorted(
        ["transfer", "old task", "plain task", "retried task", "retried task", "newsletter", "transfer"]
    )
