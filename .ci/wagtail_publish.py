"""Publish pages through Wagtail's admin while a worker runs. Used inside the project of ``check_wagtail.py``."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import django
import wagtail
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.test import Client
from wagtail.models import Page, Site

import django_belay
from django_belay.db import journal_connection
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job

PAGES = 25
TIMEOUT_S = 120
LOG = Path("worker.log")


def require(condition: object, message: str) -> None:
    if not condition:
        raise SystemExit(f"{connection.vendor}: {message}\n{LOG.read_text()[-4000:] if LOG.exists() else ''}")


def forbid_indexing(execute: Callable[..., Any], sql: str, *arguments: Any) -> Any:
    is_write = sql.lstrip().startswith(("INSERT", "UPDATE"))
    require(not (is_write and "indexentry" in sql), "the web process wrote to the search index")
    return execute(sql, *arguments)


def publish(browser: Client, title: str) -> None:
    url = f"/admin/pages/add/home/homepage/{Site.objects.get().root_page_id}/"
    response = browser.post(url, {"title": title, "slug": title.replace(" ", "-"), "action-publish": "1"})
    require(response.status_code == 302, f"publishing {title!r} returned {response.status_code}")


def search(word: str) -> set[str]:
    return {page.title for page in Page.objects.live().search(word)}


def wait_until_idle(worker: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not wait_for_index() or Job.objects.incomplete().exists():
        require(worker.poll() is None and time.monotonic() < deadline, "the worker did not finish the jobs")
        time.sleep(0.1)


def check(browser: Client) -> None:
    publish(browser, "control")
    require(not search("control"), "a page was searchable before the worker started")
    with LOG.open("wb") as log:
        worker = subprocess.Popen([sys.executable, "manage.py", "belay_worker"], stdout=log, stderr=log)
    try:
        wait_until_idle(worker)
        require(search("control"), "the worker did not index the page that was waiting for it")
        titles = [f"granite {number}" for number in range(PAGES)]
        for title in titles:
            publish(browser, title)
        wait_until_idle(worker)
    finally:
        worker.terminate()
        worker.wait(TIMEOUT_S)
    require(worker.returncode == 0, f"the worker exited with code {worker.returncode}")
    for job in Job.objects.all():
        # Wagtail enqueues several tasks per page. Two can insert the same index row; the retry succeeds.
        errors = [error for error in job.errors if "IntegrityError" not in error.get("type", "")]
        require(job.state == "succeeded" and not errors, f"{job} ({job.state}) has errors: {job.errors}")
    found = search("granite")
    require(found == set(titles), f"{len(found)} of {PAGES} pages are searchable")


def main() -> None:
    require(Path(django_belay.__file__).is_relative_to(sys.prefix), "the installed wheel is not in use")
    call_command("check", tags=["belay", "urls"], fail_level="WARNING")
    try:
        browser = Client()
        browser.force_login(User.objects.create_superuser("editor"))
        with connection.execute_wrapper(forbid_indexing):
            check(browser)
    finally:
        for journal_owner in journal_connection.started_owners:
            journal_owner.terminate()
            journal_owner.wait(TIMEOUT_S)
    sys.stdout.write(
        f"{connection.vendor}: the worker indexed {PAGES} pages and ran {Job.objects.count()} jobs "
        f"(Wagtail {wagtail.__version__}, Django {django.__version__})\n"
    )
