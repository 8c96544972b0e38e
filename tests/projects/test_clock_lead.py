"""A worker whose clock is hours ahead of the database's runs jobs neither early nor late."""

import pytest

# Only PostgreSQL can be on another host. The clock is wrong while the file "lead" exists.
WRONG_CLOCK = """
import datetime as dt, pathlib, time, types
from django_belay.engine import clock

def get_lead_s():
    return 7200 * pathlib.Path("lead").exists()

def now(zone):
    return dt.datetime.now(zone) + dt.timedelta(seconds=get_lead_s())

clock.datetime = types.SimpleNamespace(now=now)
clock.time = types.SimpleNamespace(time=lambda: time.time() + get_lead_s(), monotonic=time.monotonic)
"""
JOBS = """
    @job
    def mark(name: str):
        note(name)

    @job
    def naps(ctx):
        ctx.sleep("nap", 0.1)
        mark.enqueue("after a nap")

    @job(isolation="process")
    def naps_alone(ctx):
        ctx.sleep("nap", 0.1)
        mark.enqueue("after a nap")
"""


@pytest.mark.parametrize("jumps", [False, True])
def test_worker_goes_by_the_databases_time(project, jumps):
    project.create(JOBS, WRONG_CLOCK)
    project.python("mark.using(run_after='1h').enqueue('early'); mark.enqueue('due')")
    if not jumps:
        project.write("lead")
    project.start_worker()
    project.until(project.notes)
    project.write("lead")
    for kind in ("shop.naps", "shop.naps_alone"):
        project.sql(
            "INSERT INTO belay_jobs (kind, queue, state, inserted_at, ready_at)"
            " VALUES (%s, 'default', 'ready', now(), now())",
            kind,
        )
    project.until(lambda: project.notes().count("after a nap") == 2)
    assert project.notes() == ["due", "after a nap", "after a nap"]
