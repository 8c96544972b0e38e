"""Which modules a process loads. One new interpreter goes through the stages, and reports after each."""

import json
import os
import subprocess
import sys

import pytest

PROGRAM = """
import datetime, gc, json, sys, types, uuid
import django
from django.conf import settings

def list_loaded():
    return [name.removeprefix("django_belay.") for name in sys.modules if name.startswith("django_belay.")]

apps = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages")]
settings.configure(
    INSTALLED_APPS=[*apps, "django_belay"],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "unused"}},
)
django.setup()

from django.contrib import admin
from django.core import checks
from django_belay import *

@step
def charge(order_id: int) -> int:
    return order_id

@job(kind="shop.fulfill")
def fulfill(ctx: JobContext, order_id: int) -> None: ...

assert charge(1) == 1
admin.site.get_urls()
checks.run_checks(tags=["admin", "belay"])
report = {"site": list_loaded()}

import django_belay.db.journal, django_belay.db.postgres
report["storage"] = list_loaded()

# As freezegun does.
fakes = [type("Fake", (real,), {}) for real in (datetime.date, datetime.datetime)]
datetime.date, datetime.datetime = fakes
uuid.uuid4 = fake_uuid4 = lambda: None
report["modules"] = [django_belay.schedules.__name__, django_belay.queues.__name__]
import django_belay.management.processes.hooks
report["worker"] = list_loaded()
import django_belay.admin.pages
report["all"] = list_loaded()

def has_fake(value, depth=3):
    if isinstance(value, dict | set | frozenset | tuple | list | types.BuiltinMethodType) and depth:
        return any(has_fake(item, depth - 1) for item in gc.get_referents(value))
    return depth < 3 and any(value is fake for fake in fakes)

report["fakes"] = [
    f"{module}.{name}"
    for module in report["all"]
    for name, value in vars(sys.modules[f"django_belay.{module}"]).items()
    if name != "__builtins__" and (has_fake(value) or value is fake_uuid4)
]
print(json.dumps(report))
"""

RUNNING = (
    "_api.running", "engine.durable", "engine.execution", "engine.isolated", "engine.services", "engine.supervisor",
    "engine.worker",
)  # fmt: skip
DISPLAYING = ("admin.pages", "admin.formatting", "explanation", "failures", "problems")


@pytest.fixture(scope="module")
def report() -> dict[str, list[str]]:
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_site_loads_no_code_that_only_runs_or_displays_jobs(report: dict[str, list[str]]) -> None:
    assert [name for name in report["storage"] if name.startswith(RUNNING + DISPLAYING)] == []
    assert [name for name in report["site"] if name.endswith(".views")] == []
    assert {"checks._tenants", "conf.job_schemas"}.isdisjoint(report["site"])
    assert "storage.base.protocol" not in report["site"]  # It imports every part of the storage's interface.


def test_worker_loads_the_engine_before_its_first_job(report: dict[str, list[str]]) -> None:
    assert {"_api.running", "engine.durable.operations", "storage.base.writes"} <= set(report["worker"])


def test_public_modules_are_attributes_of_the_package(report: dict[str, list[str]]) -> None:
    assert report["modules"] == ["django_belay.schedules", "django_belay.queues"]


def test_late_modules_keep_no_replaced_value(report: dict[str, list[str]]) -> None:
    """A constant that has one would keep it after the test that loaded its module. Use ``utils.boundary.Real``."""
    assert report["fakes"] == []
