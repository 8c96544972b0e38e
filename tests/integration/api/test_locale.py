"""``CARRY_LOCALE`` carries the language and the time zone into jobs, and naive datetimes are local times."""

from datetime import UTC, datetime, timedelta

import pytest
from asgiref.sync import sync_to_async
from django.utils import timezone, translation

from django_belay import client, job
from django_belay.conf import _locale
from django_belay.exceptions import RetryAfter
from django_belay.testing import drain, override_belay, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

GERMAN = ["de", "Europe/Vienna"]


def get_locale():
    return [translation.get_language(), timezone.get_current_timezone_name()]


def in_locale(locale, function):
    with translation.override(locale[0]), timezone.override(locale[1]):
        return function()


@pytest.fixture(autouse=True)
def carry_locale():
    with override_belay(CARRY_LOCALE=True):
        yield


def test_job_and_all_that_it_starts_have_the_callers_locale():
    seen, default = {}, get_locale()
    note = job(kind="locale.note")(lambda name="on_failure": seen.update({name: get_locale()}))

    @job(kind="locale.async")
    async def in_loop(ctx):
        seen["async"], seen["thread"] = get_locale(), await sync_to_async(get_locale)()
        await ctx.spawn("child", note, {"name": "async child"})

    @job(kind="locale.first", on_failure="locale.note")
    def first(ctx, continued: bool = False):
        seen[f"continued={continued}"] = get_locale()
        if continued:
            ctx.fail("No.")
        ctx.spawn("child", in_loop, {})
        note.enqueue("enqueued")
        ctx.continue_as_new(continued=True)

    in_locale(GERMAN, first.enqueue)
    note.using(priority=9).enqueue("other")
    drain()
    assert seen.pop("other") == get_locale() == default
    assert list(seen.values()) == [GERMAN] * 7


def test_fixed_offset():
    offset = job(kind="locale.offset")(lambda: timezone.localtime().utcoffset().total_seconds())
    handle = in_locale(["de", timezone.get_fixed_timezone(-90)], offset.enqueue)
    drain()
    assert handle.result() == -5400


@pytest.mark.first_case
@pytest.mark.parametrize(
    "stored", [None, "de", [], ["../x", "../x"], ["xx", "Mars/Base"], [[], {}], [None, 10**6], [7, "Europe"]]
)
def test_invalid_locale_is_ignored(stored):
    handle = job(kind="locale.get")(get_locale).using(meta={"$locale": stored}).enqueue()
    drain()
    assert handle.result() == get_locale()


def test_fallback_to_the_default_is_reported_once(caplog):
    _locale._warn_once.cache_clear()
    get = job(kind="locale.get")(get_locale)
    get.enqueue()
    in_locale(GERMAN, get.enqueue)
    drain()
    assert caplog.messages == []
    get.using(meta={"$locale": ["xx", "Mars/Base"]}).enqueue_many([{}, {}])
    drain()
    assert sorted(caplog.messages) == [
        "Jobs with the unknown language 'xx' run in the default language.",
        "Jobs with the unknown time zone 'Mars/Base' run in the default time zone.",
    ]


@pytest.mark.parametrize("how", ["sleep", "retry"])
def test_naive_datetime_is_in_the_projects_time_zone(settings, how):
    settings.USE_TZ, settings.TIME_ZONE = False, "Asia/Taipei"
    noon = datetime(2030, 1, 1, 12)

    @job(kind="locale.remind")
    def remind(ctx):
        if how == "retry":
            raise RetryAfter(noon)
        ctx.sleep("due", noon)

    with simulated_time(noon - timedelta(hours=2)) as clock:
        clock.set(noon - timedelta(minutes=1))
        handle = in_locale(GERMAN, remind.enqueue)
        drain()
        assert client.get_row(handle.id).ready_at == datetime(2030, 1, 1, 4, tzinfo=UTC)
