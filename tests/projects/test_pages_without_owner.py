"""The admin and the other views while no owner is serving the journal."""

import fcntl
import json
from contextlib import closing

import pytest

from tests.integration.workers import stop_owner
from tests.projects.admin_sites_helpers import SETTINGS
from tests.projects.project import Project

URLS = """
    from django.contrib import admin
    from django.urls import path
    from django_belay.contrib import health, prometheus, sse

    urlpatterns = [
        path("admin/", admin.site.urls),
        path("health/", health.health),
        path("metrics/", prometheus.metrics),
        path("events/<int:job_id>/", sse.event_stream),
        path("status/<int:job_id>/", sse.job_status),
    ]
"""
JOBS = """
    from django_belay import approvals, schedules

    @job
    def ask(ctx):
        approvals.request("Send the report?")

    @job(max_attempts=1)
    def fail(ctx):
        ctx.step("count", lambda: 3)
        raise ValueError

    def open_browser():
        import faulthandler
        from django.contrib.auth.models import User
        from django.test import Client
        from django_belay.db import journal_connection

        # A view that waits for the owner never returns, and the traceback shows where it waits.
        journal_connection.REQUEST_TIMEOUT_S = journal_connection.LOCK_TIMEOUT_S = 3600
        faulthandler.dump_traceback_later(90, exit=True, file=2)
        browser = Client()
        browser.force_login(User.objects.get_or_create(username="operator", is_staff=True, is_superuser=True)[0])
        return browser
"""
ADD_JOBS = """
    schedules.put("nightly", "0 3 * * *", ask.kind)
    ids = [ask.enqueue().id, fail.enqueue().id]
    Path("ids").write_text(repr(ids))
"""
VISIT_ALL = """
    import json, re
    from django.contrib import admin
    from django.urls import reverse
    from django_belay.admin.actions.definitions import ACTIONS

    browser, ids, pages = open_browser(), json.loads(Path("ids").read_text()), {}

    def visit(name, response):
        pages[name] = response.status_code, response.getvalue().decode()
        return pages[name][1]

    for model, model_admin in admin.site._registry.items():
        for pattern in model_admin.urls if model._meta.app_label == "belay" else ():
            objects = {"queue": ["default"], "cron": ["nightly"]}.get(model._meta.model_name, ids)
            for pk in objects if pattern.name else ():
                values = {"object_id": pk, "job_id": pk, "name": "retry", "deed": "pause"}
                url = reverse(f"admin:{pattern.name}", kwargs={key: values[key] for key in pattern.pattern.converters})
                if url not in pages:
                    visit(url, browser.get(url))
        for action in getattr(model_admin, "object_actions", ()):
            url = reverse(f"admin:belay_{model._meta.model_name}_do", args=[objects[0], action.name])
            visit(url, browser.post(url, {"sure": "1"}, follow=True))
    for url in ("/admin/", "/admin/belay/", f"/admin/belay/job/add/?kind={ask.kind}", "/health/", "/metrics/"):
        visit(url, browser.get(url))
    visit(url := "/admin/belay/job/1/change/", browser.get(url))
    for view in ("events", "status"):
        visit(view, browser.get(f"/{view}/{ids[0]}/"))
        visit(f"{view} of unknown job", browser.get(f"/{view}/1/"))
    for name in ACTIONS:
        url = reverse("admin:belay_job_act", args=[name])
        for pk in ids:
            if run := re.search('name="run" value="(.+?)"', visit(name, browser.post(url, {"ids": [pk]}))):
                visit(name, browser.post(url, {"run": run[1], "name": "go", "payload": "{}"}, follow=True))
                break
    answer = {"belay-job": ids[0], "belay-request": "approval#1", "belay-decision": "approve"}
    visit("approve", browser.post("/admin/belay/approval/", answer, follow=True))
    print(json.dumps(pages))
"""
WARNING = "The journal is opening or has no owner"


@pytest.fixture
def site(tmp_path):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db"), "ATOMIC_REQUESTS": True}
    with closing(Project(tmp_path, database, "journal")) as site:
        site.write("urls.py", URLS)
        site.create(
            JOBS,
            SETTINGS.format(apps=["django.contrib.admin"]) + "ROOT_URLCONF = 'urls'\n",
            ADMIN_REPLAY=True,
        )
        yield site


def set_option(site, name, value):
    with (site.path / "settings.py").open("a") as file:
        file.write(f"BELAY['STORAGE']['OPTIONS'][{name!r}] = {value!r}\n")


@pytest.mark.parametrize("is_dedicated", [False, True])
def test_no_page_waits_for_an_absent_owner(site, is_dedicated):
    site.python(ADD_JOBS)
    site.work()
    site.python("from django_belay.inspection.waiting import wait_for_index; assert wait_for_index(60)")
    stop_owner(site.path / "journal")
    set_option(site, "dedicated_owner", is_dedicated)
    with open(site.path / "journal/store/.tay-owner.lock") as lock:
        if not is_dedicated:
            fcntl.flock(lock, fcntl.LOCK_EX)  # As an owner does while it opens the store.
        pages = json.loads(site.python(VISIT_ALL))

    failed_id = json.loads((site.path / "ids").read_text())[1]
    reason = "No process is serving the journal" if is_dedicated else "is locked by a process"
    for name, status, *texts in [
        ("/health/", 503, reason),
        ("/metrics/", 200, "belay_up 0.0"),
        ("/admin/belay/overview/", 200, reason),
        ("/admin/belay/job/", 200, WARNING, reason, "shop.fail"),
        (f"/admin/belay/job/{failed_id}/change/", 200, WARNING, "ValueError"),
        ("/admin/belay/approval/", 200, WARNING, "Send the report?"),
        ("/admin/belay/workflowlist/", 200, WARNING),
        ("/admin/belay/queue/", 503, reason),
        ("/admin/belay/cron/nightly/change/", 503, reason),
        ("replay", 503, reason),
        ("freeze", 503, reason),
        ("steer", 200, "was not sent"),
        ("/admin/belay/job/1/change/", 503, reason),  # The job may be missing only from the index.
        ("approve", 200, "Approved request"),
        ("status", 200, "awaiting"),
        ("status of unknown job", 503, "unavailable"),
        ("events of unknown job", 200, "retry: 10000"),
    ]:
        assert pages[name][0] == status, name
        for text in texts:
            assert text in pages[name][1], name


def test_page_starts_an_owner_on_demand(site):
    output = site.python("""
        from django_belay.storage.journal.rpc import connector
        connector.QUICK_OPEN_S = 60
        browser = open_browser()
        print(browser.get("/health/").status_code, b"has no owner" in browser.get("/admin/belay/job/").content)
    """)
    assert output == "200 False"


def test_page_that_cannot_start_an_owner_opens_the_store_unless_it_stays_locked(site):
    set_option(site, "auto_serve", False)
    output = site.python("""
        import fcntl
        browser = open_browser()
        print(browser.get("/health/").status_code)
        with open("journal/store/.tay-owner.lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            print(browser.get("/health/").status_code)
    """)
    assert output.split() == ["200", "503"]
