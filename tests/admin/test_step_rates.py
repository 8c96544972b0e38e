"""How the overview and ``belay_stats`` show the rate limits of steps."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
from django.urls import reverse

from django_belay.inspection.waiting import wait_for_index
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit, make_ticket
from django_belay.testing import override_belay
from tests.admin.helpers import page_text
from tests.admin.test_queue_keys import add, command
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.django_db

OVERVIEW = reverse("admin:belay_overview")


def test_nothing_is_shown_without_rates(viewer):
    assert "Rate limits of steps" not in page_text(viewer.get(OVERVIEW)) + command("belay_stats")
    assert "rates" not in json.loads(command("belay_stats", "--format=json"))


def test_use_waiting_callers_and_pause_are_shown(viewer, belay_clock):
    now, [job_id] = belay_clock.now(), add("acme")
    limit = StepLimit(name="shop", allowed=2, period_s=60, key_hash="a" * 32)
    for caller in range(6):
        storage().take_step_unit(limit, make_ticket(caller, now), lifetime_s=30, now=now)
    storage().book_turn(
        limit, make_ticket(5, now), job_id, earliest=now, length=timedelta(minutes=9), now=now
    )
    storage().debit_counters([(limit.pause_bucket, to_ms(now + timedelta(minutes=5)), 1)], now=now)
    wait_for_index(5)
    with override_belay(RATES={"crm": "10/s", "shop": {"allowed": 2, "period": 60, "per_key": True}}):
        text = page_text(viewer.get(OVERVIEW))
        assert "crm 0 of 10 per 1 s 0 - -" in text
        assert "shop paused keys: 1 Busiest key: 2 of 2 per 60 s 3 in 9 min in 5 min" in text
        assert "shop 2 2 60 true 3 " in command("belay_stats")
        _, shop = json.loads(command("belay_stats", "--format=json"))["rates"]
    assert (shop["used"], shop["waiting"], shop["paused_keys"]) == (2, 3, 1)
    assert shop["paused_until"] < shop["booked_until"]


def test_each_quota_is_shown(viewer, belay_clock):
    limit = StepLimit(name="crm", allowed=60, period_s=3600, key_hash="a" * 32, others=((3, 1),))
    for _ in range(2):
        belay_clock.advance(timedelta(seconds=5))
        assert storage().take_step_unit(limit, 1, lifetime_s=0, now=belay_clock.now()) is None
    wait_for_index(5)
    with override_belay(RATES={"crm": ["3/s", "60/h"]}):
        assert "crm 1 of 3 per 1 s 2 of 60 per 3,600 s" in page_text(viewer.get(OVERVIEW))
        rates = json.loads(command("belay_stats", "--format=json"))["rates"]
    assert [(rate["name"], rate["used"], rate["allowed"]) for rate in rates] == [
        ("crm", 1, 3),
        ("crm", 2, 60),
    ]
