"""``belay_import_beat`` imports the rows of the real django-celery-beat."""

import json
import re
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command

from tests.celery.beat_helpers import create

pytest.importorskip("django_celery_beat")

BEAT_SCHEDULE = """
    app.conf.beat_schedule = {name: {"task": "record", "schedule": 3600} for name in ("copied", "copied-off")}
"""
# One process does everything, because starting a project is slow.
SCRIPT = """
    import io, json
    from datetime import UTC, datetime
    from django.core.management import CommandError, call_command
    from django_belay import schedules
    from shop.celery import app

    def run(*arguments):
        out = io.StringIO()
        try:
            call_command("belay_import_beat", *arguments, stdout=out)
        except CommandError as error:
            out.write(f"Error {error}")
        return out.getvalue()

    def state():
        jobs = [client.get_row(job.id) for job in client.list_jobs()]
        return {
            "schedules": {s.name: [s.expression, s.timezone, s.paused, s.input] for s in schedules.list()},
            "jobs": [[job.kind, job.ready_at.year, job.input["args"]] for job in jobs],
        }

    call_command("migrate", "belay", verbosity=0)
    report = {"unmigrated": run()}
    call_command("migrate", verbosity=0)

    from django_celery_beat import models
    from django_celery_beat.schedulers import ModelEntry
    for name, entry in app.conf.beat_schedule.items():
        ModelEntry.from_entry(name, app=app, **entry)
    models.PeriodicTask.objects.filter(name="copied-off").update(enabled=False)
    past, future = datetime(2001, 1, 1, tzinfo=UTC), datetime(2101, 1, 1, tzinfo=UTC)
    every = {"interval": models.IntervalSchedule.objects.create(every=90, period="minutes")}
    monthly = models.CrontabSchedule.objects.create(
        minute="0", hour="8", day_of_month="1-7", day_of_week="mon", timezone="Asia/Tokyo"
    )
    solar = models.SolarSchedule.objects.create(event="sunset", latitude=0, longitude=0)
    def clocked(at):
        return {"clocked": models.ClockedSchedule.objects.create(clocked_time=at), "one_off": True}
    rows = {
        "celery.backend_cleanup": {**every, "task": "celery.backend_cleanup"},
        "monthly": {
            "crontab": monthly, "args": "[1]", "kwargs": '{"a": 2}', "headers": '{"h": 3}', "queue": "mail",
            "priority": 0, "expire_seconds": 60, "start_time": past, "description": "Text",
        },
        "disabled": {**every, "enabled": False},
        "starts": {**every, "start_time": future},
        "expires": {**every, "expires": future},
        "expired": {**every, "expires": past},
        "clocked": {**clocked(future), "args": "[4]"},
        "clocked-past": clocked(past),
        "clocked-off": {**clocked(future), "enabled": False},
        "one-off": {**every, "one_off": True},
        "solar": {"solar": solar},
        "unknown": {**every, "task": "missing"},
        "invalid": {**every, "args": "{"},
    }
    for name, fields in rows.items():
        models.PeriodicTask.objects.create(**{"name": name, "task": "record", **fields})
    report |= {"before": state(), "dry": run(), "after_dry": state(), "first": run("--apply"), "after": state()}
    schedules.resume("starts")
    report |= {"edited": state(), "second": run("--apply"), "after_second": state()}
    print(json.dumps(report))
"""


def parse(output):
    """Return the text of each task's result, by name."""
    results = re.findall(r"^([\w.-]+): (.*(?:\n  .*)*)", output, re.MULTILINE)
    return {name: text.replace("\n  ", ": ") for name, text in results}


def test_periodic_tasks_are_imported_once(project):
    create(project, BEAT_SCHEDULE, settings='INSTALLED_APPS += ["django_celery_beat"]', migrate=False)
    report = json.loads(project.python(SCRIPT))
    assert "Are they migrated?" in report["unmigrated"]
    assert report["after_dry"] == report["before"]
    assert "dry run" in report["dry"]
    assert parse(report["dry"])["monthly"].startswith(
        "would be imported: record at '0 8 1-7 * &1' (Asia/Tokyo)"
    )

    expected = {
        "celery.backend_cleanup": "skipped: Beat copied",
        "copied": "skipped: Beat copied",
        "copied-off": "paused: ",
        "monthly": "imported: .*description is not imported",
        "disabled": "imported: .*paused",
        "starts": "imported: .*start_time is not imported",
        "expires": "imported: .*expires does not end",
        "expired": "skipped: It expired",
        "clocked": "enqueued: record once at 2101",
        "clocked-past": "skipped: .*has passed",
        "clocked-off": "skipped: .*disabled",
        "one-off": "cannot be imported: one_off",
        "solar": "cannot be imported: Solar",
        "unknown": "cannot be imported: .*'missing' is not registered",
        "invalid": "cannot be imported: args is not a JSON array",
    }
    first = parse(report["first"])
    assert first.keys() == expected.keys()
    for name, pattern in expected.items():
        assert re.match(pattern, first[name]), first[name]
    assert report["first"].endswith("Error 4 of 15 periodic tasks cannot be imported.")

    stored = report["after"]["schedules"]
    assert {name: row[:3] for name, row in stored.items()} == {
        "copied": ["@every 1h", "UTC", False],
        "copied-off": ["@every 1h", "UTC", True],
        "monthly": ["0 8 1-7 * &1", "Asia/Tokyo", False],
        "disabled": ["@every 1h30m", "UTC", True],
        "starts": ["@every 1h30m", "UTC", True],
        "expires": ["@every 1h30m", "UTC", False],
    }
    options = {
        "queue": "mail",
        "priority": 0,
        "expires": 60,
        "headers": {"h": 3, "periodic_task_name": "monthly"},
    }
    assert stored["monthly"][3] == {"args": [1], "kwargs": {"a": 2}, "options": options}
    assert report["after"]["jobs"] == [["record", 2101, [4]]]

    second = parse(report["second"])
    assert report["after_second"] == report["edited"]
    assert second["monthly"] == "skipped: It is already imported."
    assert second["starts"].startswith("skipped: A different schedule")
    assert second["clocked"].startswith("skipped: It is already enqueued")


@pytest.mark.merge
@pytest.mark.parametrize(("beat", "message"), [(None, '"APP"'), (False, '"BEAT"'), (True, "INSTALLED_APPS")])
def test_missing_setup_is_reported(monkeypatch, beat, message):
    bridge = None if beat is None else SimpleNamespace(settings=SimpleNamespace(beat=beat))
    monkeypatch.setattr("django_belay.contrib.celery._bridge", bridge)
    with pytest.raises(CommandError, match=message):
        call_command("belay_import_beat")
