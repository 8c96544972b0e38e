"""The entries of ``beat_schedule`` run as schedules."""

import json
import random
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from textwrap import dedent

import pytest

from django_belay.contract.cron import parse_schedule

celery = pytest.importorskip("celery")

from celery.schedules import crontab  # noqa: E402

from django_belay.contrib.celery.beat_timing import convert_timing  # noqa: E402

APP = """\
from datetime import date, timedelta
from celery import Celery
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule
from shop.jobs import note

app = Celery("shop", broker="memory://")
app.conf.timezone = "Europe/Berlin"

@app.task(name="record", bind=True)
def record(self, *args, **kwargs):
    note(f"{args} {kwargs}")
"""


def create(project, code, **options):
    """Create a project whose Celery app has the task ``record`` and is configured by ``code``."""
    project.environment = {key: value for key, value in project.environment.items() if "CELERY" not in key}
    project.write("shop/celery.py", APP + dedent(code))
    project.create(
        CELERY={"APP": "shop.celery.app", "ISOLATION": "thread"},
        QUEUES={"default": 2, "celery": 2, "mail": 2},
        **options,
    )


def random_field(rng, low, high):
    def item():
        first, last, step = rng.randint(low, high), rng.randint(low, high), rng.randint(1, high // 2)
        return rng.choice([f"{first}", f"{first}-{last}", f"{first}-{last}/{step}", f"*/{step}"])

    return rng.choice(["*", item(), f"{item()},{item()}", rng.sample(range(low, high + 1), 3)])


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
        app.conf.beat_scheduler = "django_celery_beat.schedulers:DatabaseScheduler"
        app.conf.beat_cron_starting_deadline = 60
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
            "zero": {"task": "record", "schedule": 0},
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
    create(project, code, CRONS={"overridden": {"expression": "@daily", "kind": "record"}})
    output = project.python("""
        import json
        from django_belay import schedules
        from django_belay.contrib.celery.beat import find_problems
        from shop.celery import app
        schedules.pause("finalized")
        listed = {s.name: [s.expression, s.timezone, s.paused, s.input, s.problem] for s in schedules.list()}
        print(json.dumps([listed, schedules.get("digest").options["queue"], find_problems(app)]))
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
            None,
        ],
        "digest": ["0 8 * * *", "Europe/Berlin", False, digest, None],
        "finalized": ["@every 2d", "UTC", True, {"kwargs": {"a": 1}}, None],
        "nowfun": ["* * * * *", "Europe/Berlin", True, {}, None],
        "overridden": ["@daily", "UTC", False, {}, None],
        "record(1)": ["@every 1m30s", "UTC", False, {"args": [1]}, None],
        "relative": ["@every 1h", "UTC", False, {}, None],
    }
    assert queue == "mail"
    expected = [
        ("'relative'", "relative has no effect"),
        ("'nowfun'", "nowfun has no effect"),
        ("'custom' does not run", "not Holidays"),
        ("'unknown' does not run", "'missing' is not registered"),
        ("'lazy' does not run", "BeatLazyFunc"),
        ("'zero' does not run", "Invalid interval"),
        ("'once' does not run", "one_off"),
        ("'incomplete' does not run", "no schedule"),
        ("'overridden'", "CRONS"),
        ("'none' does not run", "NoneType"),
        ("beat_scheduler", "belay_import_beat"),
        ("beat_cron_starting_deadline", "no effect"),
    ]
    for problem, (subject, reason) in zip(problems, expected, strict=True):
        assert subject in problem
        assert reason in problem


@pytest.mark.parametrize("storage", ["postgres", "journal"])
def test_two_workers_fire_a_short_interval_once_per_slot(project):
    create(project, 'app.add_periodic_task(0.5, record.s(date(2030, 1, 2)), name="tick")')
    workers = [project.start_worker() for _ in range(2)]
    project.until(lambda: project.log().count("Job kinds") == 2)
    started = len(project.notes())
    project.until(lambda: len(project.notes()) >= started + 4)
    assert [worker.poll() for worker in workers] == [None, None]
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
