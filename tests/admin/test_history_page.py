"""The history page."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.db import connection
from django.test import Client
from django.utils import timezone, translation

from django_belay import db
from django_belay.admin import charts
from django_belay.engine.metrics.histogram import RUN_TIME, WAIT_TIME
from django_belay.engine.metrics.rollups import StoringRecorder
from django_belay.testing.clock import SimClock
from tests.admin.helpers import page_text, user_with
from tests.integration.manual_worker import storage
from tests.project_kind import ADMIN

pytestmark = pytest.mark.django_db

URL = f"{ADMIN}belay/history/"
NOW = datetime(2030, 3, 11, 12, 20, 30, tzinfo=UTC)


@pytest.fixture(autouse=True)
def _frozen_in_utc(belay_clock: SimClock, settings: Any) -> None:
    settings.TIME_ZONE = "UTC"
    belay_clock.set(NOW)


def record(at: datetime = NOW, queue: str = "mail", kind: str = "send", **counts: int) -> None:
    """Store counters as a worker would have at that time, then prune as the sweeper would now."""
    store = db.rollup_store(storage())
    recorder = StoringRecorder(store, SimClock(at))
    for name, amount in counts.items():
        recorder.add(queue, kind, [name], amount)
    recorder.flush()
    store.prune(now=int(NOW.timestamp()))


def table(page: Any, label: str) -> dict[str, list[str]]:
    """Return the cells of a table by row heading."""
    html = page.content.decode().partition(f'role="region" aria-label="{label}"')[2].partition("</table>")[0]
    rows = re.findall(r'<tr><th scope="row">(.*?)</th>(.*?)</tr>', html)
    return {re.sub("<.*?>", "", name): re.findall(r">([^<]+)</td>", cells) for name, cells in rows}


def axis(page: Any, chart: int, name: str) -> list[str]:
    groups = re.findall(rf'<g class="belay-axis-{name}".*?</g>', page.content.decode())
    return re.findall(r">([^<]+)</text>", groups[chart])


def test_totals_axes_and_tables(viewer: Client) -> None:
    times = {WAIT_TIME.bucket(0.1): 90, WAIT_TIME.bucket(10): 10, RUN_TIME.bucket(2): 100}
    record(succeeded=60, retried=15, failed=5, usd_micros=1_500_000, tokens=1200, **times)
    record(NOW - timedelta(hours=2), "ai", "ask", succeeded=20, usd_micros=2_000_000)
    page = viewer.get(URL)
    data = table(page, "Chart data")
    assert len(data) == 25
    assert data["Total"] == ["80", "15", "5", "20%", "100 ms", "10.0 s", "2.0 s", "2.0 s", "$3.50", "1,200"]
    assert data["Mar 11, 12:00"][:4] == ["60", "15", "5", "25%"]
    assert data["Mar 11, 11:00"] == ["0", "0", "0", *"\N{EN DASH}" * 5, "$0", "0"]
    assert [(name, row[8]) for name, row in table(page, "By queue").items()] == [
        ("ai", "$2.00"),
        ("mail", "$1.50"),
    ]
    assert list(table(page, "By kind")) == ["ask", "send"]
    assert axis(page, 0, "x") == ["18:00", "00:00", "06:00", "12:00"]
    assert axis(page, 0, "y") == ["0", "20", "40", "60", "80"]
    assert axis(page, 1, "y") == ["0%", "10%", "20%", "30%"]
    assert axis(page, 4, "y") == ["$0", "$0.50", "$1.00", "$1.50", "$2.00"]
    # The last of 24 bars reaches three quarters of the axis, and the retries are stacked on it.
    assert "M96.25 100.00v-75.00h3.33V100.00z" in page.content.decode()
    assert "M96.25 25.00v-18.75h3.33V25.00z" in page.content.decode()


@pytest.mark.parametrize(
    ("period", "first", "slots"),
    [("hour", "03-11T11:21", 60), ("day", "03-10T13:00", 24), ("month", "02-10T00:00", 30)],
)
def test_period_includes_exactly_its_time_range(viewer: Client, period: str, first: str, slots: int) -> None:
    start = datetime.fromisoformat(f"2030-{first}Z")
    for at, count in [(start - timedelta(seconds=1), 100), (start, 1), (NOW, 2)]:
        record(at, succeeded=count)
    page = viewer.get(URL, {"period": period})
    total, *rows = (row[0] for row in table(page, "Chart data").values())
    assert (total, rows) == ("3", ["2", *["0"] * (slots - 2), "1"])
    assert table(page, "By kind")["send"][0] == "3"


@pytest.mark.first_case
@pytest.mark.parametrize(("zone", "hours"), [("UTC", 24), ("Asia/Kathmandu", 24), ("America/New_York", 23)])
def test_yesterday_is_a_calendar_day_in_the_current_time_zone(viewer: Client, zone: str, hours: int) -> None:
    start, end = (datetime(2030, 3, day, tzinfo=ZoneInfo(zone)).astimezone(UTC) for day in (10, 11))
    second = timedelta(seconds=1)
    for at, dollars in [(start - second, 1), (start, 2), (end - second, 4), (end, 8)]:
        record(at, usd_micros=dollars * 1_000_000)
    with timezone.override(zone):
        page, month = (viewer.get(URL, {"period": period}) for period in ("yesterday", "month"))
    assert f"Spend today $8.00 Spend yesterday $6.00 Yesterday ({zone})" in page_text(page)
    assert len(table(page, "Chart data")) == 1 + hours
    assert table(page, "Chart data")["Total"][8] == table(page, "By queue")["mail"][8] == "$6.00"
    assert table(month, "Chart data")["March 10, 2030"][8] == "$6.00"


def test_old_days_lose_nothing_in_a_time_zone_with_a_fractional_offset(viewer: Client) -> None:
    for minutes in range(0, 120, 15):
        for day in (1, 7, 8):
            record(datetime(2030, 3, day, 17, 30, tzinfo=UTC) + timedelta(minutes=minutes), failed=1)
    with timezone.override("Asia/Kolkata"):
        page = viewer.get(URL, {"period": "month"})
    assert table(page, "Chart data")["Total"][2] == table(page, "By kind")["send"][2] == "24"


def test_filters(viewer: Client) -> None:
    for queue, kind, count in [("mail", "a", 1), ("mail", "b", 2), ("ai", "a", 4)]:
        record(NOW, queue, kind, succeeded=count, usd_micros=count * 1_000_000)
    for query, count, kinds in [
        ({"queue": "", "kind": ""}, 7, ["a", "b"]),
        ({"queue": "mail"}, 3, ["b", "a"]),
        ({"kind": "a"}, 5, ["a"]),
        ({"queue": "mail", "kind": "a"}, 1, ["a"]),
    ]:
        page = viewer.get(URL, query)
        assert (table(page, "Chart data")["Total"][0], list(table(page, "By kind"))) == (str(count), kinds)
        assert f"Spend today ${count}.00" in page_text(page)
    assert f'href="{URL}?period=month&amp;queue=mail&amp;kind=a"' in page.content.decode()
    assert '<option value="ai">' in page.content.decode()
    page = viewer.get(URL, {"queue": "misspelt"})
    assert "No runs were recorded" in page_text(page)
    assert '<option value="misspelt" selected>' in page.content.decode()


def test_long_breakdown_sums_up_the_rest(viewer: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(charts, "MAX_ROWS", 1)
    for count, kind in enumerate("abc", 1):
        record(kind=kind, succeeded=count)
    rows = table(viewer.get(URL), "By kind")
    assert {name: row[0] for name, row in rows.items()} == {"c": "3", "All others": "3"}


def test_names_are_escaped_and_coordinates_are_not_localized(viewer: Client, settings: Any) -> None:
    settings.LANGUAGE_CODE = "de"
    record(queue='"><b>q', kind="<b>k", succeeded=1, retried=2)
    with translation.override("de"):
        html = viewer.get(URL).content.decode()
    assert "<b>" not in html
    assert "&lt;b&gt;k" in html
    assert "66,7" in html
    assert not re.search(r' (d|[xy][12]?|width)="[^"]*,', html)


def test_permission_and_invalid_parameters(viewer: Client) -> None:
    assert user_with("view_queue").get(URL).status_code == 403
    assert [viewer.get(URL, query).status_code for query in ({"period": "year"}, {"kind": "\0"})] == [
        400,
        400,
    ]


@pytest.mark.postgres
def test_page_names_the_missing_migration(viewer: Client) -> None:
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE belay_x_rollups")
    assert "History is unavailable. The table belay_x_rollups is missing." in page_text(viewer.get(URL))
