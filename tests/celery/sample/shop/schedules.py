"""The project's periodic tasks. Each entry runs only a few times, so that it disturbs no other scenario."""

import os
from datetime import UTC, datetime, timedelta

from celery.beat import BeatLazyFunc
from celery.schedules import BaseSchedule, crontab


class WhenAsked(BaseSchedule):
    """Due once for each note under a key, as a schedule that looks for rows to process is."""

    def __init__(self, key):
        super().__init__()
        self.key, self.runs = key, 0

    def is_due(self, last_run_at):
        from shop.notes import read

        is_due = (self.now() - last_run_at).total_seconds() >= 0.5 and len(read(self.key)) > self.runs
        return is_due, 0.5

    def count_run(self):
        self.runs += 1
        return self.runs

    def __reduce__(self):
        return WhenAsked, (self.key,)


def entry(name, schedule, **fields):
    return name, {"task": "shop.tasks.periodic", "schedule": schedule, "args": [name], **fields}


def get_beat_schedule():
    overdue = {"last_run_at": datetime.now(UTC) - timedelta(days=800)}
    asked = WhenAsked("asked")
    options = {"queue": "mail", "headers": {"tenant": "acme"}}
    return dict(
        [
            entry("crontab", crontab(0, 0, day_of_month=1, month_of_year=1), options=options, **overdue),
            entry("interval", timedelta(days=365), kwargs={"value": BeatLazyFunc(os.getpid)}, **overdue),
            entry("not_due", timedelta(days=365)),
            entry("custom", asked, kwargs={"value": BeatLazyFunc(asked.count_run)}),
        ]
    )
