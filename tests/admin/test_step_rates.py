"""How the overview and ``belay_stats`` show the rate limits of steps."""

from __future__ import annotations

import json
from datetime import datetime, timedelta

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.urls import reverse
from prometheus_client import CollectorRegistry

from django_belay import client
from django_belay.contract.actions import Cancel, Freeze, Reschedule
from django_belay.contract.job import NewJob
from django_belay.contrib.prometheus import BelayCollector
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.problems.step_rates import read_usage
from django_belay.records import step_lines
from django_belay.records.quotas import Quota
from django_belay.records.reserved import BOOKING_SCOPE
from django_belay.records.slices import hash_key, to_ms
from django_belay.records.step_limits import StepLimit, make_ticket
from django_belay.testing import override_belay
from tests.admin.helpers import page_text, user_with
from tests.admin.queue_keys_helpers import command
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.release]

OVERVIEW = reverse("admin:belay_overview")


def park(limit, count, now, ticket=0):
    until, group = now + timedelta(days=1), step_lines.get_group(limit.key_hash, "default", 0, "")
    jobs = [NewJob(kind="shop.send", ready_at=until)] * count
    ids = [one.job_id for one in storage().insert_jobs(jobs, now=now)]
    for job_id in ids:
        name, waiter = step_lines.get_waiter_name(group, now, job_id), step_lines.build_waiter(until, None, 1)
        storage().join_step_line(limit, name, waiter, ticket=ticket, now=now)
    return ids


def test_long_backlog_is_a_warning_until_it_is_cancelled(viewer, belay_clock):
    now, registry = belay_clock.now(), CollectorRegistry()
    registry.register(BelayCollector())
    ids = park(
        StepLimit(name="mail", key_hash=hash_key(""), quotas=(Quota(allowed=1, period_s=3600),)), 3, now
    )
    wait_for_index(5)
    with override_belay(RATES={"mail": "1/h"}):
        text = "Rate limit mail has a backlog of 3 h (waiting jobs: 3)."
        assert f"Warning: {text}" in command("belay_stats")
        assert text in page_text(viewer.get(OVERVIEW))
        assert registry.get_sample_value("belay_rate_backlog_seconds", {"rate": "mail"}) == 3 * 3600
        storage().control(Cancel(), ids[1:], now=now)
        wait_for_index(5)
        assert "Rate limit mail has" not in command("belay_stats")
        assert registry.get_sample_value("belay_rate_waiting_jobs", {"rate": "mail"}) == 1


@pytest.mark.parametrize(
    ("quotas", "keys"), [(["1/h", "100/d"], ["rate-backlog:mail"]), (["10/s", "20/d"], [])]
)
def test_backlog_is_that_of_the_quota_that_holds_the_jobs_back(belay_clock, quotas, keys):
    park(
        StepLimit(name="mail", key_hash=hash_key(""), quotas=(Quota(allowed=1, period_s=3600),)),
        20,
        belay_clock.now(),
    )
    wait_for_index(5)
    with override_belay(RATES={"mail": quotas}):
        assert [problem.key for problem in find_problems()] == ["no-workers", *keys]


@pytest.mark.parametrize("name", ["mail", "a/b <i>"])
def test_long_pause_is_a_warning_until_an_operator_lifts_it(viewer, belay_clock, name):
    now, registry = belay_clock.now(), CollectorRegistry()
    registry.register(BelayCollector())
    limit = StepLimit(name=name, key_hash=hash_key(""), quotas=(Quota(allowed=10, period_s=1),))
    operator = user_with("view_job", "change_queue", name="operator")
    url = reverse("admin:belay_overview_do", args=[quote(name), "lift"])
    with override_belay(RATES={name: "10/s"}):
        for minutes, expected in (4, []), (120, [(f"rate-paused:{name}", "warning")]):
            storage().debit_counters([(limit.pause_bucket, to_ms(now) + minutes * 60_000, 1)], now=now)
            wait_for_index(5)
            assert [(problem.key, problem.level) for problem in find_problems()] == expected
        assert f"Warning: RetryAfter has paused rate limit {name} for another 2 h." in command("belay_stats")
        assert registry.get_sample_value("belay_rate_pause_seconds", {"rate": name}) == pytest.approx(
            7200, abs=1
        )
        assert "RetryAfter has paused" in page_text(viewer.get(OVERVIEW))
        assert [url in user.get(OVERVIEW).content.decode() for user in (viewer, operator)] == [
            False,
            True,
        ]
        assert viewer.post(url, {"sure": "1"}).status_code == 403
        assert "Lift the pause of rate limit" in operator.post(url).content.decode()
        assert find_problems()
        text = page_text(operator.post(url, {"sure": "1"}, follow=True))
        assert ("Pause lifted." in text, "Lift pause" in text, find_problems()) == (True, False, [])
    assert LogEntry.objects.get().object_repr == f"Rate limit {name}"
    assert "is not in BELAY" in page_text(operator.post(url, {"sure": "1"}, follow=True))


@pytest.mark.parametrize("rates", [{"mail": "1/h"}, {}], ids=["declared", "removed"])
def test_only_parked_jobs_count_even_if_their_limit_was_removed(belay_clock, rates):
    now = belay_clock.now()
    ids = park(
        StepLimit(name="mail", key_hash=hash_key(""), quotas=(Quota(allowed=1, period_s=3600),)), 4, now
    )
    storage().control(Reschedule(ready_at=now + timedelta(days=2)), ids[:1], now=now)
    storage().control(Freeze(), ids[1:2], now=now)
    wait_for_index(5)
    with override_belay(RATES=rates):
        [usage] = read_usage(now)
        assert "is not paused" in command("belay_rate", "lift", "mail")
        assert ("no longer in RATES" in command("belay_stats")) == (not rates)
    assert (usage.name, usage.waiting, usage.backlog, usage.per_key) == ("mail", 2, timedelta(hours=2), False)


def test_backlog_includes_the_times_that_an_earlier_release_booked(belay_clock):
    now = belay_clock.now().replace(microsecond=0)
    [job] = storage().insert_jobs([NewJob(kind="shop.send", ready_at=now + timedelta(hours=4))], now=now)
    booking = {"job": job.job_id, "until": to_ms(now + timedelta(hours=5))}
    storage().put_signal(BOOKING_SCOPE, f'"mail":{hash_key("")}:1/3600', booking, now=now)
    with override_belay(RATES={"mail": "1/h"}):
        for hours in 5, 0:
            wait_for_index(5)
            assert [usage.backlog for usage in read_usage(now)] == [timedelta(hours=hours)]
            storage().control(Cancel(), [job.job_id], now=now)


def test_jobs_that_the_limit_has_room_for_are_due_without_a_worker(belay_clock):
    registry = CollectorRegistry()
    registry.register(BelayCollector())
    park(
        StepLimit(name="mail", key_hash=hash_key(""), quotas=(Quota(allowed=2, period_s=60),)),
        5,
        belay_clock.now(),
    )
    belay_clock.advance(30)
    wait_for_index(5)
    with override_belay(RATES={"mail": "2/m"}):
        assert [(stats.ready, stats.scheduled) for stats in client.stats()] == [(2, 3)]
        assert [(problem.key, problem.level) for problem in find_problems()] == [("no-workers", "error")]
        age = registry.get_sample_value("belay_oldest_due_seconds", {"queue": "default"})
    assert age == pytest.approx(30, abs=1)


def test_nothing_is_shown_without_rates(viewer):
    assert "Rate limits of steps" not in page_text(viewer.get(OVERVIEW)) + command("belay_stats")
    assert "rates" not in json.loads(command("belay_stats", "--format=json"))


def test_use_waiting_callers_and_pause_are_shown(viewer, belay_clock):
    now = belay_clock.now()
    limit = StepLimit(name="shop", key_hash="a" * 32, quotas=(Quota(allowed=2, period_s=60),))
    for caller in range(6):
        storage().take_step_unit([limit], make_ticket(caller, now), lifetime_s=30, now=now)
    park(limit, 18, now, ticket=make_ticket(5, now))
    storage().debit_counters([(limit.pause_bucket, to_ms(now + timedelta(minutes=5)), 1)], now=now)
    wait_for_index(5)
    with override_belay(RATES={"crm": "10/s", "shop": {"allowed": 2, "period": 60, "per_key": True}}):
        text = page_text(viewer.get(OVERVIEW))
        assert "crm 0 of 10 per 1 s 0 - -" in text
        assert "shop paused keys: 1 Busiest key: 2 of 2 per 60 s 21 14 min in 5 min" in text
        assert "shop 2 2 calls 60 true 21 8" in command("belay_stats")
        _, shop = json.loads(command("belay_stats", "--format=json"))["rates"]
    assert (shop["used"], shop["waiting"], shop["paused_keys"]) == (2, 21, 1)
    assert datetime.fromisoformat(shop["paused_until"]) < now + timedelta(seconds=shop["backlog_s"])


def test_each_quota_is_shown(viewer, belay_clock):
    limit = StepLimit(
        name="crm",
        key_hash="a" * 32,
        quotas=(
            Quota(allowed=60, period_s=3600),
            Quota(allowed=3, period_s=1),
        ),
    )
    for _ in range(2):
        belay_clock.advance(timedelta(seconds=5))
        assert storage().take_step_unit([limit], 1, lifetime_s=0, now=belay_clock.now()) is None
    wait_for_index(5)
    with override_belay(RATES={"crm": ["3/s", "60/h"]}):
        assert "crm 1 of 3 per 1 s 2 of 60 per 3,600 s" in page_text(viewer.get(OVERVIEW))
        rates = json.loads(command("belay_stats", "--format=json"))["rates"]
    assert [(rate["name"], rate["used"], rate["allowed"]) for rate in rates] == [
        ("crm", 1, 3),
        ("crm", 2, 60),
    ]
