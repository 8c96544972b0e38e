"""The entries of ``beat_schedule`` run in one worker at a time, and are listed as schedules."""

import json
import os
import random
import signal
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise

import pytest

from django_belay.parsing.cron import parse_schedule
from tests.celery.beat_helpers import HOST, HOSTS, create, wait_for_runs
from tests.projects.project import both_storages

celery = pytest.importorskip("celery")

from celery.schedules import crontab  # noqa: E402

from django_belay.contrib.celery.beat_timing import convert_timing  # noqa: E402


def random_field(rng, low, high):
    def item():
        first, last, step = rng.randint(low, high), rng.randint(low, high), rng.randint(1, high // 2)
        return rng.choice([f"{first}", f"{first}-{last}", f"{first}-{last}/{step}", f"*/{step}"])

    return rng.choice(["*", item(), f"{item()},{item()}", rng.sample(range(low, high + 1), 3)])


@pytest.mark.merge
@pytest.mark.parametrize("zone", [None, "Asia/Kathmandu", "America/New_York"])
def test_crontab_fires_at_the_same_times_as_in_celery(zone):
    app = celery.Celery(broker="memory://", set_as_current=False)
    app.conf.timezone = zone
    rng, now, compared = random.Random(19), None, 0
    for _ in range(150):
        fields = [random_field(rng, *bounds) for bounds in ((0, 59), (0, 23), (0, 6), (1, 29), (1, 12))]
        theirs = crontab(*fields, app=app, nowfun=lambda: now)  # noqa: B023
        ours = parse_schedule(*convert_timing(theirs))
        start = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=rng.randrange(365 * 86400))
        slots = list(islice(ours.after(start), 5))
        assert list(islice(ours.until(slots[-1]), 5)) == slots[::-1]
        for previous, slot in pairwise([start, *slots]):
            # Skip the times around a clock change, where Celery's own versions differ.
            nearby = [at + timedelta(hours=hours) for at in (previous, slot) for hours in (-2, 2)]
            if len({at.astimezone(app.timezone).utcoffset() for at in nearby}) == 1:
                now = previous.astimezone(app.timezone)
                assert previous + theirs.remaining_estimate(now) == slot, (theirs, previous)
                compared += 1
    assert compared > 600


@pytest.mark.merge
@pytest.mark.parametrize(
    ("fields", "expression"),
    [
        ({"minute": "*/15"}, "*/15 * * * *"),
        ({"minute": 0, "hour": "22-1", "day_of_week": "fri-mon"}, "0 0-1,22-23 * * 0-1,5-6"),
        ({"minute": 0, "hour": 9, "day_of_month": "1-7", "day_of_week": "mon"}, "0 9 1-7 * &1"),
    ],
)
def test_crontab_expression_is_readable(fields, expression, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    app = celery.Celery(broker="memory://", set_as_current=False)
    app.conf.enable_utc = False
    assert convert_timing(crontab(**fields, app=app)) == (expression, "Asia/Tokyo")


def test_entries_are_listed_and_problems_are_reported(project):
    code = """
        class Holidays(crontab):
            pass

        app.conf.result_backend = "file://."
        app.conf.beat_scheduler = "removed.Scheduler"
        app.conf.beat_schedule = {
            "digest": {
                "task": "record",
                "schedule": crontab(0, 8),
                "args": (date(2030, 1, 2),),
                "options": {"queue": "mail", "expire_seconds": 60},
            },
            "relative": {"task": "record", "schedule": schedule(3600, relative=True)},
            "nowfun": {"task": "record", "schedule": crontab(nowfun=app.now), "enabled": False},
            "custom": {"task": "record", "schedule": Holidays()},
            "unknown": {"task": "missing", "schedule": 60},
            "lazy": {"task": "record", "schedule": 60, "args": [BeatLazyFunc(date.today)]},
            "once": {"task": "record", "schedule": 60, "one_off": True},
            "incomplete": {"task": "record"},
            "overridden": {"task": "record", "schedule": 60},
            "none": None,
        }

        @app.on_after_configure.connect
        def configured(sender, **kwargs):
            sender.add_periodic_task(90.0, sender.signature("record", (1,)))

        @app.on_after_finalize.connect
        def finalized(sender, **kwargs):
            sender.add_periodic_task(timedelta(days=2), record.s(a=1), name="finalized")
    """
    crons = {"overridden": {"expression": "@daily", "kind": "record"}}
    create(project, code, CRONS=crons, settings="SILENCED_SYSTEM_CHECKS = ['belay.E065']")
    output = project.python("""
        import json
        from django_belay import schedules
        from django_belay.contrib.celery.beat import find_problems
        from shop.celery import app
        schedules.pause("finalized")
        listed = {s.name: [s.expression, s.timezone, s.paused, s.input, bool(s.next_run)] for s in schedules.list()}
        print(json.dumps([listed, schedules.get("digest").options["queue"], list(find_problems(app))]))
    """)
    listed, queue, problems = json.loads(output)
    digest = {
        "args": [{"__type__": "date", "__value__": "2030-01-02"}],
        "options": {"queue": "mail", "expires": 60},
    }
    assert listed == {
        "celery.backend_cleanup": [
            "0 4 * * *",
            "Europe/Berlin",
            False,
            {"options": {"expires": 43200}},
            True,
        ],
        "custom": ["crontab: * * * * * (m/h/dM/MY/d)", "UTC", False, {}, False],
        "digest": ["0 8 * * *", "Europe/Berlin", False, digest, True],
        "finalized": ["@every 2d", "UTC", True, {"kwargs": {"a": 1}}, False],
        "lazy": ["@every 1m", "UTC", False, None, True],
        "nowfun": ["* * * * *", "Europe/Berlin", True, {}, False],
        "once": ["@every 1m", "UTC", False, {}, True],
        "overridden": ["@daily", "UTC", False, {}, True],
        "record(1)": ["@every 1m30s", "UTC", False, {"args": [1]}, True],
        "relative": ["freq: 1.00 hour", "UTC", False, {}, True],
        "unknown": ["@every 1m", "UTC", False, None, False],
    }
    assert queue == "mail"
    create(project, code, CRONS=crons, migrate=False)
    refusal = project.manage("belay_worker", "--until-empty", check=False)
    assert refusal.returncode == 1
    assert "(belay.E065) Celery's beat_scheduler cannot be imported" in refusal.stderr
    expected = [
        ("'unknown' does not run", "'missing' is not registered"),
        ("'once' does not run", "one_off"),
        ("'incomplete' does not run", "no schedule"),
        ("'overridden'", "CRONS"),
        ("'none' does not run", "NoneType"),
    ]
    for problem, (subject, reason) in zip(problems, expected, strict=True):
        assert subject in problem
        assert reason in problem


@both_storages
def test_two_workers_fire_each_slot_once_across_a_kill(project):
    create(project, 'app.add_periodic_task(0.5, record.s(date(2030, 1, 2)), name="tick")', LEASE_TTL=15)
    first = project.start_worker("-v2")
    project.until(project.notes)
    second = project.start_worker("-v2")
    project.until(lambda: project.log().count(" is ready.") == 2)
    wait_for_runs(project, 3)
    assert project.log().count(HOSTS) == 1
    os.killpg(first.pid, signal.SIGKILL)
    project.until(lambda: project.log().count(HOSTS) >= 2)
    wait_for_runs(project, 3)
    assert second.poll() is None
    assert set(project.notes()) == {"(datetime.date(2030, 1, 2),) {}"}
    output = project.python("""
        from django_belay import schedules
        assert [schedule.name for schedule in schedules.list()] == ["tick"]
        jobs = [client.get_row(job.id) for job in client.list_jobs(limit=1000)]
        print([[job.cron_slot.timestamp(), job.inserted_at.timestamp()] for job in jobs])
    """)
    jobs = sorted(json.loads(output))
    assert min(later[0] - earlier[0] for earlier, later in pairwise(jobs)) == 0.5
    assert all(slot % 0.5 == 0 and slot <= inserted_at for slot, inserted_at in jobs)


@both_storages
def test_runs_are_neither_lost_nor_repeated_when_the_host_changes(project):
    code = """
        from datetime import UTC, datetime

        class Daily(schedule):
            pass

        class Broken(schedule):
            def is_due(self, last_run_at):
                raise ValueError

        due = {"task": "record", "last_run_at": datetime.now(UTC) - timedelta(days=3)}
        app.conf.beat_schedule = {
            "broken": {**due, "schedule": Broken(60)},
            "crontab": {**due, "schedule": crontab(0, 8)},
            "custom": {**due, "schedule": Daily(86400)},
            "paused": {**due, "schedule": Daily(86400)},
            "paused-by-release": {**due, "schedule": 86400},
            "resumed": {**due, "schedule": 86400},
            "resumed-by-release": {**due, "schedule": crontab(0, 8)},
            "unknown": {**due, "task": "missing", "schedule": 86400},
            "missed-during-upgrade": {"task": "record", "schedule": 86400},
            "fired-before-upgrade": {**due, "schedule": 86400},
            "new": {"task": "record", "schedule": 86400},
        }
    """
    create(project, code)
    script = """
    from dataclasses import replace
    from django_belay._api.cron_job import build_job

    def copy(name, expression="@every 1d", **fields):
        return CronRow(name=name, expression=expression, kind="record", input={}, opts={}, **fields)

    midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
    for name, days in (("missed-during-upgrade", 1), ("fired-before-upgrade", 0)):
        slot = midnight - timedelta(days=days)
        storage.fire_crons([replace(build_job(copy(name), now), cron_name=name, cron_slot=slot)], now=now)
    storage.put_cron(copy("paused-by-release", paused=True), now=now)
    storage.put_cron(copy("resumed-by-release", "0 8 * * *"), now=now)
    schedules.pause("paused")
    schedules.pause("resumed")
    schedules.resume("resumed")

    first, replaced = host(), host()
    report["counts"] = [tick(first), tick(replaced), tick(host())]
    report["listed"] = {s.name: [s.scheduler, s.paused, s.timezone] for s in schedules.list()}
    print(json.dumps(report))
    """
    report = json.loads(project.python(HOST + script))
    once = dict.fromkeys(["crontab", "custom", "resumed", "fired-before-upgrade"], 1)
    assert report["counts"] == [{**once, "missed-during-upgrade": 2}] * 3
    assert report["listed"]["paused"] == ["Celery", True, "UTC"]
    assert report["listed"]["resumed"] == ["Celery", False, "UTC"]
    assert report["listed"]["resumed-by-release"] == [None, False, "Europe/Berlin"]


def test_event_at_a_precise_time_is_not_repeated_by_the_next_host(project):
    pytest.importorskip("ephem")
    code = """
        from datetime import UTC, datetime
        from celery.schedules import BaseSchedule, solar

        class Event(BaseSchedule):
            # Occurs just when the scheduler asks for the second time, as a solar event does.
            asked, at = 0, None

            def is_due(self, last_run_at):
                self.asked += 1
                self.at = self.now() if self.asked <= 2 else self.at
                return last_run_at < self.at, 3600

        due = {"task": "record", "last_run_at": datetime.now(UTC) - timedelta(days=3)}
        app.conf.beat_schedule = {str(index): {**due, "schedule": Event()} for index in range(10)}
        app.conf.beat_schedule["noon"] = {**due, "schedule": solar("solar_noon", 0, 0)}
    """
    create(project, code)
    first, second = json.loads(project.python(HOST + "    print(json.dumps([tick(host()), tick(host())]))"))
    assert first == second == dict.fromkeys([*map(str, range(10)), "noon"], 1)


def test_sentry_gets_check_ins(project):
    pytest.importorskip("sentry_sdk")
    code = """
        import sentry_sdk
        from datetime import UTC, datetime
        from sentry_sdk.integrations.celery import CeleryIntegration

        class ToNotes(sentry_sdk.Transport):
            def capture_envelope(self, envelope):
                for item in envelope.items:
                    if item.type == "check_in":
                        note(item.payload.json["status"])

        integrations = [CeleryIntegration(monitor_beat_tasks=True)]
        sentry_sdk.init("http://key@127.0.0.1/1", transport=ToNotes, integrations=integrations, auto_enabling_integrations=False)
        last = datetime.now(UTC) - timedelta(days=2)
        app.conf.beat_schedule = {"tick": {"task": "record", "schedule": crontab(0, 8), "last_run_at": last}}
    """
    create(project, code)
    project.start_worker()
    project.until(lambda: len(project.notes()) >= 3)
    assert project.notes() == ["in_progress", "() {}", "ok"]
