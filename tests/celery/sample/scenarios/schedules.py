"""Periodic tasks, which ``celery beat`` or the bridge's worker sends."""

from shop.notes import note, read, wait_for

from scenarios.tools import round_trip, scenario


@scenario
def beat_crontab():
    return wait_for("periodic.crontab")


@scenario
def beat_interval_with_lazy_argument():
    [[value, queue, _]] = wait_for("periodic.interval")
    return [type(value).__name__, queue]


@scenario(slow=True)
def beat_schedule_class():
    wait_for("periodic.crontab")
    before = read("periodic.custom")
    for count in (1, 2):
        note("asked")
        wait_for("periodic.custom", count)
    round_trip()
    return [before, [run[0] for run in read("periodic.custom")], read("periodic.not_due")]
