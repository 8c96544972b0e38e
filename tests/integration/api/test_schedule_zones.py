"""A schedule with a fixed hour or day must name its time zone, unless the project's is UTC."""

from datetime import UTC, datetime

import pytest
from django.core.management import CommandError, call_command

from django_belay import schedules
from django_belay.checks import check_belay
from django_belay.db import storage_for_client
from django_belay.exceptions import InvalidCron
from django_belay.storage.base import CronRow
from django_belay.testing import override_belay

pytestmark = pytest.mark.django_db

MONTHLY, KIND, INPUT = "0 0 1 * *", "belay_testapp.echo", {"value": 1}
LOCAL = [MONTHLY, "@daily", "0 */2 * * *", "* * * * MON", "* * L * *", "* * * 12 *"]
ANYWHERE = ["@hourly", "*/5 * * * *", "0 0-23 1-31 1-12 1-7", "@every 1d"]


@pytest.fixture(autouse=True)
def chicago(settings):
    settings.TIME_ZONE = "America/Chicago"


def in_settings(expression, **entry):
    return override_belay(CRONS={"bill": {"expression": expression, "kind": KIND, "input": INPUT, **entry}})


def list_errors():
    return [message.msg for message in check_belay() if message.id == "belay.E011"]


def get_february_run():
    return schedules.next_runs("bill", count=1, after=datetime(2030, 1, 15, tzinfo=UTC))[0]


@pytest.mark.first_case
@pytest.mark.parametrize("expression", LOCAL)
def test_fixed_hour_or_day_is_refused_without_a_zone(expression):
    with pytest.raises(InvalidCron, match=r"needs a timezone.*'America/Chicago'"):
        schedules.put("bill", expression, KIND, INPUT)
    with pytest.raises(CommandError, match="needs a timezone"):
        call_command("belay_cron", "put", "bill", expression, KIND)
    assert schedules.list() == ()
    with in_settings(expression):
        [error] = list_errors()
    assert error.startswith('BELAY["CRONS"]["bill"]["timezone"]')


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("zone", "expression"),
    [*(("America/Chicago", one) for one in ANYWHERE), ("UTC", MONTHLY), ("Etc/UTC", MONTHLY)],
)
def test_zone_is_optional_where_it_makes_no_difference(settings, zone, expression):
    settings.TIME_ZONE = zone
    assert schedules.put("bill", expression, KIND, INPUT).timezone == "UTC"
    with in_settings(expression):
        assert list_errors() == []


def test_zone_of_the_entry_in_the_settings_counts():
    with in_settings("@daily", timezone="America/Chicago"):
        assert list_errors() == []
        schedules.put("bill", MONTHLY, KIND, INPUT)
        assert get_february_run() == datetime(2030, 2, 1, 6, tzinfo=UTC)


def test_stored_schedule_without_a_zone_does_not_move():
    row = CronRow(name="bill", expression=MONTHLY, kind=KIND, input=INPUT, opts={})
    storage_for_client().storage.put_cron(row, now=datetime.now(UTC))
    schedules.pause("bill")
    assert schedules.resume("bill").problem is None
    assert get_february_run() == datetime(2030, 2, 1, tzinfo=UTC)
