"""Jobs, steps and undos work with lazy imports as they do with ordinary ones."""

import os
import signal
import subprocess
import sys

import pytest

from tests.prerequisites import ROOT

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


EVERYDAY_JOBS = """
from decimal import Decimal
from xml.dom import minidom
from django_belay import step

@step
def refund():
    note("refund")

@step(undo=refund)
def charge() -> Decimal:
    return Decimal("4.20")

@job(isolation="process", max_attempts=1)
def quote(ctx, amount: Decimal) -> Decimal:
    ctx.sleep("pause", 0.01)
    return 2 * amount

@job(max_attempts=1)
async def remind(ctx):
    await ctx.sleep("pause", 0.01)
    note("reminded")

@job(max_attempts=1)
def order(ctx):
    note("xml.dom.minidom" in sys.modules)
    total = ctx.call(quote, charge())
    ctx.call(remind)
    ctx.emit({"total": str(total)})
    ctx.step("note", note, repr(total))
    ctx.fail("declined")
"""


def test_jobs_work_if_all_imports_are_lazy(project):
    project.environment["PYTHON_LAZY_IMPORTS"] = "all"
    project.create(EVERYDAY_JOBS, migrate=False)
    project.manage("migrate")
    project.manage("shell", "-c", "from shop.jobs import order; order.enqueue()")
    project.start_worker()
    project.until(lambda: "refund" in project.notes())
    # The project's own imports stay lazy.
    assert [line for line in project.notes() if line != "False"] == ["reminded", "Decimal('8.40')", "refund"]


LOADED = """
import sys
{before}
from django_belay._api.boundary import running
from django_belay.engine.caller.boundary import durable
from xml.dom import minidom
import tomllib
running.RunningJob
print(durable.timers.__name__, *(name in sys.modules for name in ("tomllib", "xml.dom.minidom")))
print("django_belay.engine.durable.waits.races" in sys.modules)
"""
FILTER = 'sys.set_lazy_imports_filter(lambda importer, name, fromlist: name != "tomllib")'


@pytest.mark.parametrize(
    ("before", "is_loaded"),
    [
        ("", False),
        (f"{FILTER}; __import__('django_belay')", True),
        (f"__import__('django_belay'); {FILTER}", True),
    ],
    ids=["no filter", "earlier filter", "later filter"],
)
def test_engine_is_loaded_beforehand_whatever_the_filter(before, is_loaded):
    command = [sys.executable, "-X", "lazy_imports=all", "-c", LOADED.format(before=before)]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert output.split() == ["django_belay.engine.durable.waits.timers", str(is_loaded), "False", "True"]


ADMIN = f"""
import sys, django
from django.conf import settings
__import__("django_belay"); {FILTER}
apps = [f"django.contrib.{{name}}" for name in ("admin", "auth", "contenttypes")]
database = {{"ENGINE": "django.db.backends.postgresql"}}
settings.configure(INSTALLED_APPS=[*apps, "django_belay"], DATABASES={{"default": database}})
django.setup()
from django_belay.admin.boundary import pages
print(pages.tabs.__name__, pages.payload.__name__)
"""


def test_admin_finds_its_pages_after_the_project_replaces_the_filter():
    command = [sys.executable, "-X", "lazy_imports=all", "-c", ADMIN]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert output.split() == ["django_belay.admin.tabs", "django_belay.admin.payload"]


def test_imports_that_only_have_an_effect_are_not_skipped():
    code = "import sys; __import__('django_belay.storage.journal.rpc'); print(*sys.modules)"
    command = [sys.executable, "-X", "lazy_imports=all", "-c", code]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert "django_belay.storage.journal.files" in output.split()
