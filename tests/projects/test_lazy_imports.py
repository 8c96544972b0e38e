"""Steps and undos that a job imports lazily work as they do with an ordinary import."""

import os
import signal
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")

STEPS = """
from django_belay import step
from shop.jobs import note, wait_for

@step
def refund():
    note("refund")

@step(undo=refund)
def charge():
    note("charge")

@step
def use():
    note("use")
    wait_for("never")

@step
def release():
    note("release")
"""
JOBS = """
{statement}
lazy import xml.dom.minidom

@job
def trip():
    note("xml.dom.minidom" in sys.modules)
    {prefix}charge()
    try:
        {prefix}use()
        xml.dom.minidom.Document()
    finally:
        {prefix}release()
"""


@pytest.mark.parametrize(
    ("statement", "prefix"),
    [
        ("lazy from shop.steps import charge, release, use", ""),
        ("lazy from . import steps", "steps."),
        ("lazy import shop.steps", "shop.steps."),
    ],
)
def test_new_worker_runs_the_finally_and_the_undo_after_a_kill(project, statement, prefix):
    project.write("shop/steps.py", STEPS)
    project.create(JOBS.format(statement=statement, prefix=prefix), LEASE_TTL=3, SWEEP_INTERVAL=0.2)
    project.python("trip.enqueue()")
    worker = project.start_worker()
    project.until(lambda: "use" in project.notes())
    os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()
    project.manage("belay_replay", "--unfinished")
    project.python("get_job(1).cancel()")
    project.start_worker()
    project.until(lambda: "refund" in project.notes())
    assert [line for line in project.notes() if line != "False"] == ["charge", "use", "release", "refund"]


def test_new_worker_finds_the_undo_without_running_the_job(project):
    project.write("shop/steps.py", STEPS)
    project.create("""
        lazy from shop.steps import charge

        @job
        def order(ctx):
            charge()
            ctx.wait_signal("go")
    """)
    project.python("order.enqueue()")
    project.work()
    project.python("get_job(1).cancel()")
    project.manage("belay_replay", "--unfinished")
    project.start_worker()
    project.until(lambda: project.notes() == ["charge", "refund"])
