"""The scheduler fires each slot of a schedule once, regardless of other schedulers and invalid rows."""

from __future__ import annotations

import logging
import random
import threading
from collections.abc import Callable
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import NewJob
from django_belay.engine.clock import SystemClock
from django_belay.engine.supervisor.main import Supervisor, SupervisorOptions
from django_belay.engine.supervisor.scheduler import FIRST_RUNS_SIGNAL, FiredSlot, Scheduler, merge_entries
from django_belay.exceptions import Contended, Unavailable
from django_belay.records.reserved import CRON_SCOPE
from django_belay.storage.base import CronRow, ForeignCronRow, JobFilter, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.engine.scheduler_helpers import build, entry, make_scheduler
from tests.behaviour.engine.sweeper_helpers import StorageProxy, close
from tests.behaviour.workbench import Workbench

MINUTE = timedelta(minutes=1)
NOON = datetime(2030, 1, 1, 12, 0, tzinfo=UTC)


@pytest.fixture
def clock() -> SimClock:
    return SimClock(NOON + timedelta(seconds=20))


def times(fired: list[FiredSlot]) -> list[str]:
    return [f"{item.slot:%H:%M}" for item in fired]


def stored_slots(store: Storage, name: str = "tick") -> list[str]:
    jobs = store.list_jobs(JobFilter(), limit=10_000)
    return sorted(f"{job.cron_slot:%H:%M}" for job in jobs if job.cron_name == name and job.cron_slot)


def run(scheduler: Scheduler, clock: SimClock, *, duration: timedelta, every: float = 20.0) -> list[str]:
    """Tick every ``every`` seconds for ``duration``, and return the times of the slots that fired."""
    fired = []
    for _ in range(int(duration.total_seconds() / every)):
        clock.advance(every)
        fired += times(scheduler.fire_due())
    return fired


def test_each_slot_creates_one_job(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(
        store, clock, entry(input={"a": 1}, opts={"queue": "mail"}, kind="shop.digest")
    )
    scheduler.fire_due()
    assert run(scheduler, clock, duration=3 * MINUTE) == ["12:01", "12:02", "12:03"]
    newest, *_ = store.list_jobs(JobFilter(), limit=10)
    assert (newest.kind, newest.queue, newest.input) == ("shop.digest", "mail", {"a": 1})
    assert (newest.cron_name, newest.cron_slot) == ("tick", NOON + 3 * MINUTE)
    assert newest.state == "ready"
    assert stored_slots(store) == ["12:01", "12:02", "12:03"]


def test_short_interval_fires_each_slot_once_and_on_time(store: Storage, clock: SimClock) -> None:
    first, second = (make_scheduler(store, clock, entry(expression="@every 1s500ms")) for _ in range(2))
    assert first.fire_due() == second.fire_due() == []
    for seconds in (21, 22.5, 24):
        clock.advance(first.get_delay_s())
        [fired] = first.fire_due() + second.fire_due()
        assert fired.slot == clock.now() == NOON + timedelta(seconds=seconds)


@pytest.mark.parametrize(("catch_up", "count"), [("latest", 1), ("none", 1), ("all", 6)])
def test_late_interval_follows_catch_up(store: Storage, clock: SimClock, catch_up: str, count: int) -> None:
    scheduler = make_scheduler(store, clock, entry(expression="@every 5s", catch_up=catch_up))
    scheduler.fire_due()
    clock.advance(31)
    fired = scheduler.fire_due()
    assert (len(fired), fired[-1].slot) == (count, NOON + timedelta(seconds=50))


def test_only_a_due_interval_shortens_the_delay(store: Storage, clock: SimClock) -> None:
    broken = entry("broken", "@every 1s", opts={"queue": 1})
    scheduler = make_scheduler(store, clock, entry(), entry("slow", "@every 1h"), broken)
    store.put_cron(entry("fast", "@every 5s"), now=clock.now())
    scheduler.fire_due()
    clock.advance(31)
    scheduler.fire_due()
    assert scheduler.get_delay_s() == 4
    store.pause_cron("fast", now=clock.now())
    scheduler.fire_due()
    assert scheduler.get_delay_s() == 20


def test_first_start_does_not_catch_up(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock, entry(catch_up="all"), entry("hourly", "@hourly"))
    assert scheduler.fire_due() == []
    assert run(scheduler, clock, duration=MINUTE) == ["12:01"]


def test_long_tick_interval_misses_no_slot(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock, entry(), interval_s=90)
    scheduler.fire_due()
    assert run(scheduler, clock, duration=9 * MINUTE, every=90) == [f"12:0{n}" for n in range(1, 10)]


def test_schedule_added_between_ticks_fires_its_first_slot(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock)
    scheduler.fire_due()
    clock.advance(30)  # 12:00:50
    store.put_cron(entry(), now=clock.now())
    clock.advance(15)
    assert times(scheduler.fire_due()) == ["12:01"]


def test_changed_expression_fires_no_past_slot(store: Storage, clock: SimClock) -> None:
    store.put_cron(entry(expression="@yearly", catch_up="all"), now=clock.now())
    scheduler = make_scheduler(store, clock)
    store.fire_crons(
        [NewJob(kind="k", cron_name="tick", cron_slot=NOON - timedelta(hours=2))], now=clock.now()
    )
    store.put_cron(entry(catch_up="all"), now=clock.now())
    assert scheduler.fire_due() == []
    clock.advance(60)
    assert times(scheduler.fire_due()) == ["12:01"]


def test_editing_input_does_not_skip_due_slot(store: Storage, clock: SimClock) -> None:
    store.put_cron(entry(), now=clock.now())
    scheduler = make_scheduler(store, clock)
    scheduler.fire_due()
    clock.advance(45)  # 12:01:05
    store.put_cron(entry(input={"edited": True}), now=clock.now())
    clock.advance(5)
    assert times(scheduler.fire_due()) == ["12:01"]
    [job] = store.list_jobs(JobFilter(), limit=2)
    assert job.input == {"edited": True}
    assert run(scheduler, clock, duration=MINUTE) == ["12:02"]


def test_deleting_override_fires_no_past_slot_of_settings_schedule(store: Storage, clock: SimClock) -> None:
    """Otherwise, a nightly job could run in the afternoon."""
    store.put_cron(entry(expression="1 * * * *"), now=clock.now())
    scheduler = make_scheduler(store, clock, entry(expression="5,22 * * * *"))
    scheduler.fire_due()
    assert run(scheduler, clock, duration=20 * MINUTE) == ["12:01"]
    store.delete_cron("tick")
    assert run(scheduler, clock, duration=5 * MINUTE) == ["12:22"]


def test_slot_during_short_pause_is_skipped(store: Storage, clock: SimClock) -> None:
    store.put_cron(entry(), now=clock.now())
    scheduler = make_scheduler(store, clock)
    scheduler.fire_due()
    clock.advance(35)  # 12:00:55
    store.pause_cron("tick", now=clock.now())
    clock.advance(10)
    store.resume_cron("tick", now=clock.now())
    clock.advance(5)
    assert scheduler.fire_due() == []


@pytest.mark.parametrize("updated_at", ["infinity", "-infinity", None, "2999-01-01"])
def test_schedule_with_unusual_updated_at_still_fires(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], updated_at: str | None
) -> None:
    scheduler = make_scheduler(store, clock)
    store.put_cron(entry(), now=clock.now())
    connection.execute("UPDATE belay_crons SET updated_at = %s", (updated_at,))
    scheduler.fire_due()
    clock.advance(60)
    assert times(scheduler.fire_due()) == ["12:01"]


def test_daily_schedule_fires_once_across_dst_changes(store: Storage, clock: SimClock) -> None:
    daily = entry(expression="30 2 * * *", timezone="Europe/Berlin")
    for first_day, expected in [
        (datetime(2030, 3, 30, tzinfo=UTC), ["01:30", "01:00", "00:30"]),
        (datetime(2030, 10, 27, tzinfo=UTC), ["00:30", "01:30"]),
    ]:
        clock.set(first_day)
        scheduler = make_scheduler(
            store, clock, replace(daily, name=f"month-{first_day.month}"), interval_s=1200
        )
        scheduler.fire_due()
        for time in expected:
            # Tick often around the clock change, and once for the rest of the day.
            assert run(scheduler, clock, duration=timedelta(hours=3), every=1200) == [time]
            clock.advance(timedelta(hours=21))
            assert scheduler.fire_due() == []


def test_only_the_first_scheduler_tries_a_slot(store: Storage, clock: SimClock) -> None:
    spies = [Spy(store), Spy(store)]
    schedulers = [make_scheduler(spy, clock, entry()) for spy in spies]  # type: ignore[arg-type]
    for _ in range(9):  # from 12:00:20 to 12:03:00
        for scheduler in schedulers:
            scheduler.fire_due()
        clock.advance(20)
    assert [spy.fire_calls for spy in spies] == [3, 0]


@pytest.mark.parametrize(
    ("catch_up", "expected"),
    [
        (None, ["12:05"]),
        ("latest", ["12:05"]),
        ("all", ["12:02", "12:03", "12:04", "12:05"]),
        ("none", ["12:05"]),
    ],
)
def test_catch_up_policy_applies_after_downtime(
    store: Storage, clock: SimClock, catch_up: Any, expected: list[str]
) -> None:
    run(first := make_scheduler(store, clock, entry(catch_up=catch_up)), clock, duration=MINUTE)
    assert stored_slots(store) == ["12:01"]
    del first
    clock.advance(4 * MINUTE)  # 12:05:20
    scheduler = make_scheduler(store, clock, entry(catch_up=catch_up))
    assert times(scheduler.fire_due()) == expected
    assert scheduler.fire_due() == []
    assert run(scheduler, clock, duration=MINUTE) == ["12:06"]


@pytest.mark.parametrize(("catch_up", "expected"), [("latest", ["12:00"]), ("none", []), ("all", ["12:00"])])
def test_a_single_slot_missed_by_hours(
    store: Storage, clock: SimClock, catch_up: Any, expected: list[str]
) -> None:
    noon = entry(expression="0 12 * * *", catch_up=catch_up)
    clock.set(NOON - timedelta(days=1, minutes=1))
    run(make_scheduler(store, clock, noon), clock, duration=2 * MINUTE)
    clock.set(NOON + timedelta(hours=3))
    assert times(make_scheduler(store, clock, noon).fire_due()) == expected


@pytest.mark.parametrize(
    ("catch_up", "expected"),
    [("all", ["12:01", "12:02", "12:03", "12:04", "12:05"]), ("latest", ["12:05"]), ("none", ["12:05"])],
)
def test_catch_up_policy_applies_after_storage_outage(
    store: Storage, clock: SimClock, catch_up: Any, expected: list[str]
) -> None:
    scheduler = make_scheduler(store, clock, entry(catch_up=catch_up))
    scheduler.fire_due()
    clock.advance(5 * MINUTE)
    assert times(scheduler.fire_due()) == expected


DAILY = entry(expression="0 8 * * *")


def deploy(store: Storage, clock: SimClock, hour: float, *entries: CronRow) -> list[str]:
    """Start a scheduler this many hours after midnight, and return the slots of its first two minutes."""
    clock.set(NOON + timedelta(hours=hour - 12))
    scheduler = make_scheduler(store, clock, *entries, interval_s=120)
    return times(scheduler.fire_due()) + run(scheduler, clock, duration=2 * MINUTE, every=120)


@pytest.mark.parametrize(
    "edit", [{"expression": "0 9 * * *"}, {"expression": "0 8,9 * * *"}, {"timezone": "Atlantic/Cape_Verde"}]
)
def test_settings_edit_fires_only_later_slots(store: Storage, clock: SimClock, edit: dict[str, Any]) -> None:
    edited = replace(DAILY, **edit)
    assert deploy(store, clock, 7.99, DAILY) == ["08:00"]
    assert deploy(store, clock, 15, edited) == []
    assert deploy(store, clock, 16, edited) == []
    assert deploy(store, clock, 24 + 15, edited) == ["09:00"]


@pytest.mark.parametrize("meanwhile", [[], [entry(expression="@yearly")], [replace(DAILY, catch_up="none")]])
def test_restored_settings_entry_fires_no_past_slot(
    store: Storage, clock: SimClock, meanwhile: list[CronRow]
) -> None:
    assert deploy(store, clock, 7.99, DAILY) == ["08:00"]
    assert deploy(store, clock, 15, *meanwhile) == []
    assert deploy(store, clock, 24 + 15, DAILY) == []


def test_row_written_during_downtime_counts_from_when_it_was_written(store: Storage, clock: SimClock) -> None:
    deploy(store, clock, 7.99, DAILY)
    store.put_cron(entry(expression="0 9,13 * * *", catch_up="all"), now=NOON)
    assert deploy(store, clock, 15, DAILY) == ["13:00"]


def test_old_and_new_settings_both_fire_during_a_rolling_deployment(store: Storage, clock: SimClock) -> None:
    schedulers = [make_scheduler(store, clock, entry(expression=f"{minute} * * * *")) for minute in (1, 2)]
    for _ in range(3):
        for scheduler in schedulers:
            scheduler.fire_due()
        clock.advance(60)
    assert stored_slots(store) == ["12:01", "12:02"]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("catch_up", "count"), [("latest", 1), ("all", 2), ("none", 0)])
def test_first_run_is_caught_up(
    store: Storage, clock: SimClock, is_stored: bool, catch_up: str, count: int
) -> None:
    """The slot on the day of the schedule's creation has already passed, and must not fire."""
    daily = replace(DAILY, catch_up=catch_up)
    settings = [entry("other", "@yearly"), *([] if is_stored else [daily])]
    assert deploy(store, clock, 7, settings[0]) == []
    if is_stored:
        store.put_cron(daily, now=NOON)
    assert deploy(store, clock, 15, *settings) == []
    assert deploy(store, clock, 48 + 15, *settings) == ["08:00"] * count


def test_upgrade_fires_no_first_run_that_an_earlier_release_skipped(store: Storage, clock: SimClock) -> None:
    deploy(store, clock, 7, DAILY)
    store.put_cron(entry("stored", "0 9 * * *"), now=clock.now())
    assert store.clear_signal(CRON_SCOPE, FIRST_RUNS_SIGNAL)  # Earlier releases record only the timings.
    assert deploy(store, clock, 15, DAILY) == deploy(store, clock, 16, DAILY) == []
    assert deploy(store, clock, 24 + 15, DAILY) == ["08:00", "09:00"]


@pytest.mark.parametrize("is_foreign", [False, True])
def test_first_run_of_a_row_with_unknown_history_is_not_caught_up(
    postgres_store: Storage, clock: SimClock, connection: psycopg.Connection[Any], is_foreign: bool
) -> None:
    row = (ForeignCronRow if is_foreign else CronRow)(**asdict(DAILY))
    deploy(postgres_store, clock, 6, entry("other", "@yearly"))
    postgres_store.put_cron(row, now=clock.now())
    if not is_foreign:
        connection.execute("UPDATE belay_crons SET updated_at = NULL")
    assert deploy(postgres_store, clock, 15) == []


@pytest.mark.parametrize("days", [0, 8])
def test_first_sweep_does_not_prune_the_records_of_schedules(
    store: Storage, clock: SimClock, days: int
) -> None:
    """The records have reached ``SIGNAL_TTL`` whenever the worker starts."""
    row = entry(expression=f"30 12 {1 + days} * *")
    for delay in (timedelta(0), timedelta(days=days, minutes=20), 20 * MINUTE):
        clock.advance(delay)
        services = Workbench(StorageProxy(store, clock), clock, signal_ttl_s=60).services
        scheduler = make_scheduler(store, clock, row)
        supervisor = Supervisor(services, lambda: 1 / 0, SupervisorOptions(), scheduler=scheduler)
        close(supervisor)
        sweep = threading.Thread(target=supervisor._sweep)
        sweep.start()
        sweep.join(0.05)  # Give the sweep a head start.
        supervisor._tick()
        sweep.join()
    assert stored_slots(store) == ["12:30"]


def test_recorded_timings_outlast_signal_pruning(store: Storage, clock: SimClock) -> None:
    deploy(store, clock, 7.99, DAILY)
    deploy(store, clock, 14, DAILY)
    store.prune_signals(older_than=NOON)
    assert deploy(store, clock, 15, entry(expression="0 8,9 * * *")) == []


@pytest.mark.parametrize(("expression", "expected"), [("0 8 * * *", ["08:00"]), ("0 9 * * *", [])])
def test_without_recorded_timings_the_last_slot_reveals_an_edit(
    store: Storage, clock: SimClock, expression: str, expected: list[str]
) -> None:
    store.fire_crons([NewJob(kind="k", cron_name="tick", cron_slot=NOON.replace(hour=8))], now=NOON)
    assert deploy(store, clock, 24 + 15, entry(expression=expression)) == expected


def test_a_clock_set_back_fires_nothing_twice(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock, entry())
    scheduler.fire_due()
    run(scheduler, clock, duration=3 * MINUTE)
    clock.advance(-3 * MINUTE)
    assert run(scheduler, clock, duration=3 * MINUTE) == []
    fresh = make_scheduler(store, clock, entry())
    assert fresh.fire_due() == []
    clock.advance(-2 * MINUTE)
    assert run(make_scheduler(store, clock, entry()), clock, duration=2 * MINUTE) == []
    assert stored_slots(store) == ["12:01", "12:02", "12:03"]
    assert run(scheduler, clock, duration=MINUTE) == ["12:04"]


def test_schedule_added_after_clock_is_set_back_fires_on_time(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock)
    scheduler.fire_due()
    clock.advance(-30 * MINUTE)  # 11:30:20
    store.put_cron(entry(), now=clock.now())
    assert run(scheduler, clock, duration=MINUTE) == ["11:31"]


def test_last_slot_in_future_is_logged_once(
    store: Storage, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    store.fire_crons(
        [NewJob(kind="k", cron_name="tick", cron_slot=NOON + timedelta(days=9))], now=clock.now()
    )
    scheduler = make_scheduler(store, clock, entry(), entry("other"))
    scheduler.fire_due()
    assert run(scheduler, clock, duration=2 * MINUTE) == ["12:01", "12:02"]  # Only "other" fires.
    assert [record.getMessage() for record in caplog.records] == [
        "Schedule 'tick' will not run until after 2030-01-10 12:00:00+00:00, because it was last fired by a "
        "clock set in the future."
    ]


def test_no_slot_is_fired_after_a_newer_one(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    def fire(minute: int) -> bool:
        job = NewJob(kind="k", cron_name="tick", cron_slot=NOON + MINUTE * minute)
        return store.fire_crons([job], now=clock.now())[0] is not None

    assert [fire(5), fire(4), fire(5)] == [True, False, False]
    connection.execute("DELETE FROM belay_jobs")
    assert [fire(5), fire(4), fire(6)] == [False, False, True]
    assert stored_slots(store) == ["12:06"]


def test_many_schedulers_fire_each_slot_once(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    stores = [make_postgres_store(size=2) for _ in range(4)]
    entries = [entry(f"e{n}") for n in range(10)]
    schedulers = [make_scheduler(store, clock, *entries) for store in stores for _ in range(2)]
    for scheduler in schedulers:
        scheduler.fire_due()
    rounds, fired = 5, []
    lock = threading.Lock()
    barrier = threading.Barrier(len(schedulers), action=lambda: clock.advance(MINUTE))

    def work(scheduler: Scheduler) -> None:
        for _ in range(rounds):
            barrier.wait(30)
            slots = scheduler.fire_due()
            with lock:
                fired.extend((item.name, item.slot) for item in slots)

    threads = [threading.Thread(target=work, args=(scheduler,)) for scheduler in schedulers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    expected = {(f"e{n}", NOON + MINUTE * (minute + 1)) for n in range(10) for minute in range(rounds)}
    assert sorted(fired) == sorted(expected)
    assert len(stores[0].list_jobs(JobFilter(), limit=1000)) == len(expected)


def test_clock_that_jumps_ahead_fires_no_future_slot(
    store: Storage, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every worker would then wait for the time of that slot."""
    monkeypatch.setattr(store, "read_clock", clock.now)
    wrong = SimClock(clock.now())
    monkeypatch.setattr(SystemClock, "lead", timedelta(0))
    monkeypatch.setattr("django_belay.engine.clock.datetime", SimpleNamespace(now=lambda _: wrong.now()))
    timers = SimpleNamespace(time=lambda: wrong.now().timestamp(), monotonic=lambda: clock.now().timestamp())
    monkeypatch.setattr("django_belay.engine.clock.time", timers)
    scheduler = make_scheduler(store, SystemClock(), entry(expression="@every 60s"))
    scheduler.tick()
    wrong.advance(timedelta(days=1))
    scheduler.tick()
    assert store.last_cron_slots(["tick"]) == {}
    assert scheduler.get_delay_s() == 20
    for each in (clock, wrong):
        each.advance(MINUTE)
    scheduler.tick()
    assert stored_slots(store) == ["12:01"]


def test_schedulers_with_skewed_clocks_fire_no_slot_twice(store: Storage) -> None:
    rng = random.Random(0)
    clocks = [SimClock(NOON + timedelta(seconds=rng.uniform(-90, 90))) for _ in range(3)]
    schedulers = [make_scheduler(store, clock, entry()) for clock in clocks]
    fired: list[str] = []
    for _ in range(100):
        index = rng.randrange(3)
        clocks[index].advance(rng.choice([-30.0, 5.0, 20.0, 40.0, 70.0]))
        fired += times(schedulers[index].fire_due())
    assert len(fired) > 5
    assert fired == sorted(set(fired))
    assert stored_slots(store) == fired


def test_a_slot_that_another_sdk_fired_is_not_fired_again(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    scheduler = make_scheduler(store, clock, entry())
    run(scheduler, clock, duration=MINUTE)
    clock.advance(60)
    foreign = NewJob(kind="My.Worker", cron_name="tick", cron_slot=NOON + 2 * MINUTE)
    store.insert_jobs([foreign], now=clock.now())
    assert scheduler.fire_due() == []
    assert stored_slots(store) == ["12:01", "12:02"]
    # The last slot is stored separately from its job, so it survives pruning and restarts.
    connection.execute("DELETE FROM belay_jobs")
    assert make_scheduler(store, clock, entry(catch_up="all")).fire_due() == []


def test_last_slot_survives_pruning(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    run(make_scheduler(store, clock, entry()), clock, duration=2 * MINUTE)
    connection.execute("DELETE FROM belay_jobs")
    assert make_scheduler(store, clock, entry(catch_up="all")).fire_due() == []
    clock.advance(-MINUTE)
    assert make_scheduler(store, clock, entry(catch_up="all")).fire_due() == []


def test_rows_override_settings_by_name() -> None:
    settings = {name: entry(name, timezone="Europe/Berlin", catch_up="all") for name in ("a", "b", "c")}
    rows = [entry("b", "@daily"), entry("c", paused=True, timezone="UTC", catch_up="none"), entry("d")]
    merged = merge_entries(settings, rows)
    assert merged["a"] == settings["a"]
    assert merged["b"] == replace(rows[0], timezone="Europe/Berlin", catch_up="all")
    assert merged["c"] == rows[1]
    assert merged["d"] == rows[2]


def test_paused_row_disables_settings_schedule(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock, entry())
    scheduler.fire_due()
    store.put_cron(entry(paused=True), now=clock.now())
    assert run(scheduler, clock, duration=2 * MINUTE) == []


def test_invalid_row_disables_settings_schedule(store: Storage, clock: SimClock) -> None:
    scheduler = make_scheduler(store, clock, entry())
    scheduler.fire_due()
    store.put_cron(entry(expression="sometimes"), now=clock.now())
    assert run(scheduler, clock, duration=2 * MINUTE) == []


@pytest.mark.parametrize("is_new", [False, True])
def test_slots_during_pause_are_not_caught_up(store: Storage, clock: SimClock, is_new: bool) -> None:
    store.put_cron(entry(catch_up="all"), now=clock.now())
    scheduler = make_scheduler(store, clock)
    run(scheduler, clock, duration=MINUTE)
    store.pause_cron("tick", now=clock.now())
    run(scheduler, clock, duration=5 * MINUTE)
    clock.advance(1)
    store.resume_cron("tick", now=clock.now())
    scheduler = make_scheduler(store, clock) if is_new else scheduler
    assert scheduler.fire_due() == []
    assert run(scheduler, clock, duration=MINUTE) == ["12:07"]


def test_running_scheduler_does_not_catch_up_after_pause_by_sql(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    store.put_cron(entry(catch_up="all"), now=clock.now())
    scheduler = make_scheduler(store, clock)
    run(scheduler, clock, duration=MINUTE)
    connection.execute("UPDATE belay_crons SET paused = true")
    run(scheduler, clock, duration=5 * MINUTE)
    connection.execute("UPDATE belay_crons SET paused = false")
    assert scheduler.fire_due() == []


def test_recreated_schedule_fires_no_slot_twice(store: Storage, clock: SimClock) -> None:
    store.put_cron(entry(), now=clock.now())
    scheduler = make_scheduler(store, clock)
    run(scheduler, clock, duration=MINUTE)
    store.delete_cron("tick")
    assert scheduler.fire_due() == []
    clock.advance(-50)
    store.put_cron(entry(), now=clock.now())
    clock.advance(50)
    assert scheduler.fire_due() == []
    assert run(scheduler, clock, duration=MINUTE) == ["12:02"]


BROKEN = {
    "expression": (
        "UPDATE belay_crons SET expression = repeat('*', 100000) WHERE name = 'broken'",
        "characters",
    ),
    "grammar": (
        "UPDATE belay_crons SET expression = '* * * * * * *' WHERE name = 'broken'",
        "5 fields, got 7",
    ),
    "zone": ("UPDATE belay_x_crons SET timezone = 'Mars/Olympus' WHERE name = 'broken'", "Mars/Olympus"),
    "policy": ("UPDATE belay_x_crons SET catch_up = 'some' WHERE name = 'broken'", "got 'some'"),
    "options": ("""UPDATE belay_crons SET opts = '[1]' WHERE name = 'broken'""", "options"),
    "queue": ("""UPDATE belay_crons SET opts = '{"queue": 1}' WHERE name = 'broken'""", "options"),
    "input": ("""UPDATE belay_crons SET input = '1e9999' WHERE name = 'broken'""", "was skipped"),
}


@pytest.mark.parametrize("case", BROKEN)
def test_invalid_row_is_logged_once_and_skipped(
    store: Storage,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    caplog: pytest.LogCaptureFixture,
    case: str,
) -> None:
    for name in ("a", "broken", "c"):
        store.put_cron(entry(name), now=clock.now())
    statement, message = BROKEN[case]
    connection.execute(statement)
    scheduler = make_scheduler(store, clock)
    scheduler.fire_due()
    assert run(scheduler, clock, duration=2 * MINUTE) == ["12:01", "12:01", "12:02", "12:02"]
    [record] = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert record.name == "django_belay.cron"
    assert record.belay_cron == "broken"
    assert message in record.getMessage()
    assert len(record.getMessage()) < 1000


def test_corrected_row_fires_and_next_error_is_logged(
    store: Storage, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    scheduler = make_scheduler(store, clock)
    for expression in ("never", "* * * * *", "never"):
        store.put_cron(entry(expression=expression), now=clock.now())
        run(scheduler, clock, duration=MINUTE)
    assert stored_slots(store) == ["12:02"]
    assert [record.levelname for record in caplog.records] == ["ERROR", "ERROR"]


class Spy:
    """Wraps a backend to count ``fire_crons()`` calls and simulate an outage for one schedule."""

    def __init__(self, store: Storage, *, unavailable_for: str | None = None) -> None:
        self.store = store
        self.unavailable_for = unavailable_for
        self.fire_calls = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.store, name)

    def fire_crons(self, jobs: list[NewJob], *, now: datetime) -> Any:
        self.fire_calls += 1
        if any(job.cron_name == self.unavailable_for for job in jobs):
            raise Unavailable("gone")
        return self.store.fire_crons(jobs, now=now)


def test_due_schedules_are_fired_in_groups(
    store: Storage, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_belay.engine.supervisor.scheduler.GROUP_SIZE", 3, raising=False)
    spy = Spy(store)
    scheduler = make_scheduler(spy, clock, *(entry(name, catch_up="all") for name in "abcde"))  # type: ignore[arg-type]
    scheduler.fire_due()
    clock.advance(120)
    assert (len(scheduler.fire_due()), spy.fire_calls) == (10, 4)
    assert [stored_slots(store, name) for name in "abcde"] == [["12:01", "12:02"]] * 5


@pytest.mark.parametrize("is_during_tick", [False, True])
def test_slot_that_another_scheduler_has_fired_is_neither_built_nor_written(
    store: Storage, clock: SimClock, is_during_tick: bool
) -> None:
    spy, settings, built = Spy(store), {name: entry(name) for name in "ab"}, []
    first = make_scheduler(store, clock, *settings.values())
    second = Scheduler(
        storage=spy,
        clock=clock,
        build=lambda row, now: built.append(row) or build(row, now),
        settings=settings,
    )  # type: ignore[arg-type, func-returns-value]
    assert first.fire_due() == second.fire_due() == []
    clock.advance(60)
    assert len(first.fire_due()) == 2
    if is_during_tick:
        spy.last_cron_slots = lambda names: {}  # type: ignore[attr-defined]
    assert (second.fire_due(), built, spy.fire_calls) == ([], [], 0)


def test_job_that_the_storage_rejects_does_not_hold_up_its_group(
    store: Storage, clock: SimClock, caplog: pytest.LogCaptureFixture
) -> None:
    entries = (entry(name, kind="k\0" if name == "c" else "k") for name in "abcde")
    scheduler = make_scheduler(store, clock, *entries)
    scheduler.fire_due()
    run(scheduler, clock, duration=2 * MINUTE)
    assert [stored_slots(store, name) for name in "abde"] == [["12:01", "12:02"]] * 4
    assert [message.startswith("Schedule 'c' was skipped") for message in caplog.messages] == [True]


def test_slots_stay_due_after_outage_during_tick(store: Storage, clock: SimClock) -> None:
    spy = Spy(store, unavailable_for="b")
    scheduler = make_scheduler(spy, clock, *(entry(name) for name in "abc"))  # type: ignore[arg-type]
    scheduler.fire_due()
    clock.advance(60)
    with pytest.raises(Unavailable):
        scheduler.fire_due()
    spy.unavailable_for = None
    assert [slot.name for slot in scheduler.fire_due()] == ["b"]
    assert [stored_slots(store, name) for name in "abc"] == [["12:01"]] * 3


@pytest.mark.merge
def test_uncommitted_unique_key_does_not_block_other_schedules(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    """A long transaction, such as an import, has enqueued a job with a schedule's unique key.

    Waiting for the full statement timeout on each tick would make other schedules miss their slots.
    """
    store = make_postgres_store(statement_timeout_s=5.0)

    def build_unique(row: CronRow, now: datetime) -> NewJob:
        return replace(build(row, now), unique_key=row.name, unique_mode="incomplete")

    entries = {name: entry(name) for name in ("blocked", "free")}
    scheduler = Scheduler(storage=store, clock=clock, build=build_unique, settings=entries)
    scheduler.fire_due()
    clock.advance(60)
    with psycopg.connect(**behaviour_params) as importing:  # type: ignore[arg-type]
        importing.execute(
            "INSERT INTO belay_jobs (kind, queue, unique_key, unique_mode, inserted_at)"
            " VALUES ('k', 'default', 'blocked', 'incomplete', now())"
        )
        with pytest.raises(Contended):
            scheduler.fire_due()
        assert list(store.last_cron_slots(list(entries))) == ["free"]


def test_slot_with_duplicate_unique_key_counts_as_fired(store: Storage, clock: SimClock) -> None:
    def with_key(row: CronRow, now: datetime) -> NewJob:
        return NewJob(kind="k", unique_key="one", unique_mode="incomplete")

    scheduler = Scheduler(storage=store, clock=clock, build=with_key, settings={"tick": entry()})
    scheduler.fire_due()
    clock.advance(60)
    [first] = scheduler.fire_due()
    clock.advance(60)
    [second] = scheduler.fire_due()
    assert second.inserted.duplicate
    assert second.inserted.job_id == first.inserted.job_id
    assert scheduler.fire_due() == []
    assert len(store.list_jobs(JobFilter(), limit=10)) == 1
