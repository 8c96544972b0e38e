"""Open every page and run every command once in the older project. A new page or command must be added here."""

from __future__ import annotations

import argparse
import io
import shlex
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.contrib import admin
from django.core.management import CommandError, call_command, get_commands, load_command_class
from django.urls import reverse
from django.utils import timezone, translation

from django_belay import Workflow, approvals, job, queues, rates, schedules
from django_belay.admin.actions.views import ACTIONS
from django_belay.admin.charts import PERIODS
from django_belay.contract.actions import Cancel
from django_belay.exceptions import ReplayDiverged
from django_belay.models import Job
from django_belay.records.retention import RetentionPolicy
from django_belay.testing import drain
from tests.app import jobs, timeline_jobs
from tests.integration.manual_worker import claim, storage
from tests.integration.workers import eventually, worker_site
from tests.older.pages import check_page
from tests.project_kind import ADMIN

pytestmark = [pytest.mark.django_db, pytest.mark.postgres]

#: The pages under ``belay/`` that a GET request opens. ``{job}`` stands for each job of the ``sample`` fixture.
PAGES = [
    "overview/", "overview/part/", "overview/plan/usage/", "failure/", "approval/", "workflowlist/",
    *(f"history/?period={period}" for period in PERIODS),
    "job/", "job/?state=scheduled", "job/?inserted_at__range__gte_0=2020-01-01", "job/add/", "job/workflow/?id=flow",
    "job/{job}/change/", "job/{story}/progress/", "job/{story}/tree/", "job/{story}/value/?of=input",
    "job/{story}/history/",
    "queue/", "queue/mail/change/", "queue/mail/history/",
    "cron/", "cron/add/", "cron/daily/change/", "cron/daily/history/",
]  # fmt: skip
#: Django adds these pages, but nobody may use them.
FORBIDDEN_PAGES = ["job/{story}/delete/", "queue/add/", "queue/mail/delete/", "cron/daily/delete/"]
#: The objects whose actions have confirmation pages.
OBJECTS = {"overview": "api", "queue": "mail", "cron": "daily"}

#: The commands in the order in which they run, without ``belay_``.
COMMANDS = """
    jobs list --since 1h
    jobs show {job}
    jobs show {story} --format json
    stats
    replay {sleeping}
    approvals list
    approvals approve {approved} --by admin
    approvals reject {rejected} --by admin
    signal send {story} note 1
    signal list {story}
    signal clear {story} note
    signal message {story} 1
    steer {story} 1
    enqueue belay_testapp.echo --input '{{"value": 1}}' --run-after 2030-01-01T09:00
    jobs fork {failed}
    jobs dismiss {failed}
    jobs retry {failed}
    jobs reschedule {scheduled} --at 2030-01-01T09:00
    jobs move {scheduled} --to-queue mail
    jobs freeze {scheduled}
    jobs unfreeze {scheduled}
    jobs accept_divergence {diverged} --no-input
    jobs cancel {scheduled}
    jobs erase {succeeded}
    queue put mail --limit 2
    queue pause mail
    queue list
    queue resume mail
    queue delete mail
    rate lift api
    rate usage plan
    cron put nightly @daily belay_testapp.echo --timezone UTC --input '{{"value": 1}}'
    cron run nightly
    cron pause nightly
    cron resume nightly
    cron list
    cron next nightly
    cron delete nightly
    roles
    migrate --plan
    sweeper
    decode --hex 31
    journal init {tmp}/store {write}
    journal inspect {tmp}/store
    journal verify {tmp}/store
    journal compact {tmp}/store {write}
    journal backup {tmp}/store {tmp}/backup {tmp}/catalog {write}
    journal restore {tmp}/backup {tmp}/restored {tmp}/catalog2 --verify {tmp}/catalog {write}
    journal salvage {tmp}/store {tmp}/salvaged {write}
    journal decode value 00
    journal rejected
""".strip().splitlines()
#: The commands that this project is not set up for, and how they say so.
REJECTED_COMMANDS = {
    "import_beat": "Celery app",
    "jobs tag": "TAGS",
    "journal adopt --keep-jobs": "Only the journal backend",
}
#: The commands that have their own tests below.
OTHER_COMMANDS = {"worker", "runserver", "mcp", "journal serve", "journal export", "journal import"}
#: The start of a program that runs commands. Its input is empty, so that ``belay_mcp`` exits.
CALL = """
import os, django
from django.core.management import call_command as call
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
os.environ["PYTHONUNBUFFERED"] = "1"
django.setup()
"""


@job(kind="older.review")
def review(ctx) -> bool:
    return bool(approvals.request("Ship?", timeout=timedelta(days=1)))


@job(kind="older.flaky", backoff=[3600])
def flaky(ctx) -> None:
    ctx.step("prepare", int)
    raise ConnectionError("The server is down.")


@job(kind="older.nap")
def nap(ctx) -> None:
    ctx.sleep("nap", timedelta(days=1))


@job(kind="older.twice")
def twice(ctx) -> None:
    ctx.step("same", int)
    ctx.step("same", int)


@pytest.fixture
def sample(belay_clock, settings) -> dict[str, int]:
    """Create a job in each condition, a queue and a schedule, and return the IDs of the jobs."""
    limits = {"api": "10/m", "plan": {"usd": 200, "resets": "monthly", "per_key": True}}
    settings.BELAY = {**settings.BELAY, "RATES": limits, "ADMIN_REPLAY": True}
    belay_clock.advance(-700)
    handles = {"story": timeline_jobs.story.enqueue("Dune")}
    for seconds in (10, 690):
        drain(raise_failures=False)
        belay_clock.advance(seconds)
    handles |= {
        "succeeded": jobs.echo.enqueue(1),
        "failed": flaky.using(max_attempts=1).enqueue(),
        "retrying": flaky.enqueue(),
        "sleeping": nap.enqueue(),
        "approved": review.enqueue(),
        "rejected": review.enqueue(),
        "scheduled": jobs.echo.using(run_after=timezone.now() + timedelta(hours=2)).enqueue(1),
    }
    flow = Workflow("flow", id="flow")
    flow.add("second", jobs.echo, 1, deps=[flow.add("first", nap)])
    flow.enqueue()
    drain(raise_failures=False)
    handles["diverged"] = twice.enqueue()
    with pytest.raises(ReplayDiverged):
        drain()
    handles["running"] = jobs.echo.enqueue(1)
    claim()
    handles |= {name: jobs.echo.enqueue(1) for name in ("ready", "cancelled", "frozen")}
    handles["cancelled"].cancel()
    handles["frozen"].freeze()
    rates.put("plan", key=7, usd=1500)
    queues.put("mail", limit=1)
    schedules.put("daily", "@daily", jobs.echo, input={"value": 1}, timezone="UTC")
    held = Job.objects.get(state="held").pk
    return {name: handle.id for name, handle in handles.items()} | {"held": held}


def expand(templates: list[str], sample: dict[str, int], **values: object) -> list[str]:
    """Fill in the IDs, and repeat a template that has ``{job}`` for each job."""
    return [
        template.format(job=job_id, **sample, **values)
        for template in templates
        for job_id in (sample.values() if "{job}" in template else [None])
    ]


def run(line: str) -> str:
    name, *arguments = shlex.split(line)
    output = io.StringIO()
    call_command(f"belay_{name}", *arguments, stdout=output, stderr=output)
    return output.getvalue()


def list_model_admins() -> list[Any]:
    return [one for model, one in admin.site._registry.items() if model._meta.app_label == "belay"]


def list_commands() -> set[str]:
    """Return the package's commands, with each subcommand as a command of its own."""
    found = set()
    for name in (name for name, app in get_commands().items() if app == "django_belay"):
        parser = load_command_class("django_belay", name).create_parser("manage.py", name)
        choices = [one.choices for one in parser._actions if isinstance(one, argparse._SubParsersAction)]
        found |= {f"{name} {choice}" for choice in choices[0]} if choices else {name}
    return {name.removeprefix("belay_") for name in found}


def test_every_page_opens(admin_client, sample):
    views = set()

    def request(method: Any, path: str, **data: Any) -> Any:
        page = method(f"{ADMIN}belay/{path}", data or None)
        views.add(page.resolver_match.route)
        return page

    with translation.override("de"):
        for path in expand(PAGES, sample):
            check_page(request(admin_client.get, path))
        for path in expand(FORBIDDEN_PAGES, sample):
            assert request(admin_client.get, path).status_code == 403, path
        for name, action in ACTIONS.items():
            ids = (
                [sample["failed" if name.startswith(("re", "accept")) else "story"]]
                if action.is_single
                else list(sample.values())
            )
            check_page(request(admin_client.post, f"job/act/{name}/", ids=ids))
        for model_admin in list_model_admins():
            model = model_admin.opts.model_name
            for action in getattr(model_admin, "object_actions", ()):
                check_page(request(admin_client.post, f"{model}/{OBJECTS[model]}/do/{action.name}/"))

    assert views == {
        f"{ADMIN[1:]}belay/{model_admin.opts.model_name}/{url.pattern}"
        for model_admin in list_model_admins()
        for url in model_admin.urls
        if url.name  # Django's redirect from old URLs has no name.
    }


@pytest.mark.django_db(transaction=True)
def test_every_command_runs(admin_user, sample, tmp_path):
    write = "--durability write --validated-filesystem"
    with translation.override("de"):
        for line in expand(COMMANDS, sample, tmp=tmp_path, write=write):
            assert run(line), line
    for line, message in REJECTED_COMMANDS.items():
        with pytest.raises(CommandError, match=message):
            run(line)


def test_every_command_is_listed():
    commands = list_commands()
    lines = [line.split() for line in (*COMMANDS, *REJECTED_COMMANDS, *OTHER_COMMANDS)]
    assert commands - {" ".join(words[:count]) for words in lines for count in (1, 2)} == set()


def test_export_and_import(tmp_path):
    handle = jobs.echo.using(run_after=datetime(2030, 1, 1, 9)).enqueue(1)
    run(f"journal export {tmp_path}/jobs")
    storage().control(Cancel(), [handle.id], now=datetime.now(UTC))
    storage().prune_jobs(
        RetentionPolicy({"cancelled": timedelta(0)}), now=datetime.now(UTC) + timedelta(days=1)
    )
    assert not Job.objects.exists()
    run(f"journal import {tmp_path}/jobs")
    assert Job.objects.get().ready_at == datetime(2030, 1, 1, 9)


@pytest.mark.django_db(transaction=True)
def test_commands_that_take_over_their_process(admin_client, tmp_path):
    handle = jobs.echo.using(queue="work", run_after=timezone.now()).enqueue(1)
    options = {"directory": str(tmp_path / "belay"), "durability": "write", "validated_filesystem": True}
    with worker_site(tmp_path) as (_site, start):
        server = start(code=f"{CALL}call('belay_runserver', '127.0.0.1:0')")  # It runs belay_worker.
        others = start(
            code=f"{CALL}call('belay_mcp', '--user=admin'); call('belay_journal', 'serve', '--idle-exit=0.1')",
            STORAGE={"BACKEND": "django_belay.storage.journal", "OPTIONS": options},
        )
        eventually(lambda: handle.refresh().state == "succeeded", what=lambda: server.log)
        server.await_log("development server at")
        check_page(admin_client.get(reverse("admin:belay_job_change", args=[handle.id])))
        assert others.wait() == 0, others.log
