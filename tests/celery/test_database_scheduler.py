"""Workers run the scheduler of the real django-celery-beat."""

import json
import os
import signal
from itertools import pairwise

import pytest

from tests.celery.beat_helpers import HOST, HOSTS, create, wait_for_runs

pytest.importorskip("django_celery_beat")

SCHEDULER = 'app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"\n'
SETTINGS = """
    INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
    INSTALLED_APPS += ["django_celery_beat"]
    ROOT_URLCONF, STATIC_URL, ALLOWED_HOSTS = "urls", "/static/", ["testserver"]
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True, "OPTIONS": {
        "context_processors": [
            "django.template.context_processors.request",
            "django.contrib.auth.context_processors.auth",
            "django.contrib.messages.context_processors.messages",
        ],
    }}]
"""
URLS = """
    from django.contrib import admin
    from django.urls import path
    urlpatterns = [path("admin/", admin.site.urls)]
"""
SAVE_IN_ADMIN = """
    from django.contrib.auth.models import User
    from django.test import Client
    from django.urls import reverse
    from django_celery_beat.models import IntervalSchedule

    browser = Client()
    browser.force_login(User.objects.get_or_create(username="a", is_staff=True, is_superuser=True)[0])
    every = IntervalSchedule.objects.get_or_create(every=1, period="seconds")[0]
    data = dict(name="digest", task="record", interval=every.pk, kwargs="{{}}", **{data!r})
    assert browser.post("/admin/django_celery_beat/periodictask/{page}/", data).status_code == 302
    assert browser.get(reverse("admin:belay_cron_change", args=["digest"])).status_code == 200
    assert browser.get(reverse("admin:belay_overview_changelist")).status_code == 200
    print(browser.get(reverse("admin:belay_cron_changelist")).text)
"""


def save_in_admin(project, page, **data):
    """Submit the form of a periodic task, and return django_belay's page of schedules."""
    return project.python(SAVE_IN_ADMIN.format(page=page, data=data))


def test_task_from_the_admin_fires_follows_an_edit_and_stops_across_a_kill(project):
    project.write("urls.py", URLS)
    code = (
        'app.conf.beat_max_loop_interval = 0.2\napp.add_periodic_task(0.5, record.s("clock"), name="clock")'
    )
    create(project, SCHEDULER + code, settings=SETTINGS, LEASE_TTL=15)
    first = project.start_worker("-v2")
    project.until(project.notes)
    project.start_worker("-v2")
    page = save_in_admin(project, "add", args='["old"]', enabled="on")
    assert "digest" in page
    assert "Celery" in page
    project.until(lambda: "('old',) {}" in project.notes())

    os.killpg(first.pid, signal.SIGKILL)
    project.until(lambda: project.log().count(HOSTS) >= 2)
    [(pk,)] = project.sql("SELECT id FROM django_celery_beat_periodictask WHERE name = 'digest'")
    save_in_admin(project, f"{pk}/change", args='["new"]', enabled="on")
    project.until(lambda: "('new',) {}" in project.notes())

    assert "paused" in save_in_admin(project, f"{pk}/change", args='["new"]')
    wait_for_runs(project, 2)
    query = "SELECT extract(epoch FROM cron_slot) FROM belay_jobs WHERE cron_name = 'digest' ORDER BY 1"
    slots = [slot for (slot,) in project.sql(query)]
    wait_for_runs(project, 6)
    assert len(project.sql(query)) == len(slots)
    assert all(later - earlier >= 0.99 for earlier, later in pairwise(slots))


def test_imported_and_one_off_tasks_do_not_fire_twice(project):
    create(project, "", settings='INSTALLED_APPS += ["django_celery_beat"]')
    script = """
    import io
    from unittest.mock import patch
    from django_belay.exceptions import Unavailable
    from django_belay.testing import simulated_time
    from django.core import checks
    from django.core.management import call_command
    from django_celery_beat.models import ClockedSchedule, IntervalSchedule, PeriodicTask

    def warnings():
        return [item.msg for item in checks.run_checks(databases=["default"]) if item.id == "belay.W021"]

    def add(name, **fields):
        return PeriodicTask.objects.create(name=name, task="record", **fields)

    def clocked(at):
        return {"clocked": ClockedSchedule.objects.create(clocked_time=at), "one_off": True}

    due = {"interval": IntervalSchedule.objects.create(every=1, period="days"), "last_run_at": now - timedelta(2)}
    add("imported", **due)
    add("pruned", **clocked(now - timedelta(days=30)))
    PeriodicTask.objects.filter(name="pruned").update(date_changed=now - timedelta(days=31))
    add("enqueued", **clocked(now))
    report["ignored"] = warnings()
    with simulated_time(now - timedelta(minutes=1)):
        call_command("belay_import_beat", "--apply", stdout=io.StringIO())
    report["imported"] = warnings()
    PeriodicTask.objects.filter(name="imported").update(enabled=False)
    report["disabled"] = warnings()
    PeriodicTask.objects.filter(name="imported").update(enabled=True)

    app.conf.beat_scheduler = "django"
    add("row", queue="other", **due)
    add("once", **clocked(now))
    report["hosted"] = warnings()
    stopping = threading.Event()
    stopping.set()
    with patch.object(type(storage), "fire_crons", side_effect=Unavailable("down")):
        stopped = start_scheduler(app, History(app, storage, stopping))
        tick(stopped)
        stopped.close()
    killed, replaced = host(), host()
    killed.sync = lambda: None
    killed.Entry = type("Entry", (killed.Entry,), {"is_due": lambda self: (not self.total_run_count, 60)})
    killed._initial_read = True
    report["counts"] = [tick(killed)]
    assert replaced.history.refresh()
    replaced.catch_up()
    report["counts"] += [tick(replaced), tick(host())]
    report["enabled"] = PeriodicTask.objects.get(name="once").enabled
    print(json.dumps(report))
    """
    report = json.loads(project.python(HOST + script))
    [ignored], [disabled], [hosted, unserved] = report["ignored"], report["disabled"], report["hosted"]
    assert "Nothing runs 3 " in ignored
    assert report["imported"] == []
    assert "'imported' has no effect and is disabled" in disabled
    assert "'imported' has no effect," in hosted
    assert "'row' uses the queue 'other'" in unserved
    for counts in report["counts"]:
        assert (counts.pop("null"), counts.pop("once"), counts.pop("row")) == (1, 1, 1)
        assert counts.keys() <= {"celery.backend_cleanup"}
    assert not report["enabled"]


def test_one_schedule_and_the_host_do_not_read_all_rows(project):
    create(project, SCHEDULER, settings='INSTALLED_APPS += ["django_celery_beat"]')
    script = """
    from unittest.mock import patch
    from django.db.models.signals import post_init
    from django_celery_beat.models import IntervalSchedule, PeriodicTask

    every, read = IntervalSchedule.objects.create(every=1, period="hours"), set()
    for name in "abc":
        PeriodicTask.objects.create(name=name, task="record", interval=every)
    post_init.connect(lambda instance, **_: read.add(instance.name), PeriodicTask, weak=False)
    with patch.object(type(storage), "list_crons", side_effect=AssertionError):
        assert schedules.pause("b").paused
        print(read)
        scheduler = host()
        tick(scheduler)
        assert not scheduler.history.may_fire(scheduler.schedule["b"])
        schedules.resume("b")
        scheduler.history.refresh()
        assert scheduler.history.may_fire(scheduler.schedule["b"])
    """
    assert project.python(HOST + script).strip() == "{'b'}"
