"""Parsing of the text that people type into commands, forms and settings."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from django_belay import parsing as p
from django_belay.contract.state import STATES
from django_belay.parsing.ids import parse_id_file, parse_ids

NOW = datetime(2026, 6, 30, 23, tzinfo=UTC)  # July 1 in Berlin.
MINUTE = timedelta(minutes=1)

state = partial(p.parse_choice, choices=STATES)
at = partial(p.parse_timestamp, now=NOW, zone=ZoneInfo("Europe/Berlin"))
since = partial(at, past=True)
run_after = partial(at, unit=timedelta(seconds=1))


def utc(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


ACCEPTED: list[tuple[Callable[[str], Any], list[str], Any]] = [
    (p.parse_integer, ["1000", "+1000", "1,000", "1_000", "1 000", "1000.0", "1e3"], 1000),
    (p.parse_integer, ["-3"], -3),
    (p.parse_id, ["42", "#42"], 42),
    (parse_ids, ["1,2,3", "1, 2, 3,", "#1\n#2\r\n3", "1,2,3,1"], [1, 2, 3]),
    (parse_ids, ["1, 234, 567", "#1,#234,#567", "#1 #234 #567", "1\n234\n567"], [1, 234, 567]),
    (parse_ids, ["998,999,1000", "998 999 1000", "998.0 999.0 1000.0"], [998, 999, 1000]),
    (p.parse_number, ["1234.5", "1,234.50"], Decimal("1234.5")),
    (p.parse_money, ["1.5", "$1.50", "$ 1.50", "1.50 usd", "US$1.5"], Decimal("1.50")),
    (p.parse_size, ["1610612736", "1.5G", "1.5 GiB", "1536mb", "1536Mi"], 3 << 29),
    (partial(p.parse_size, unit=1 << 20), ["512", "512M", "536870912B"], 1 << 29),
    (p.parse_boolean, ["True", "YES", "on", "1"], True),
    (p.parse_boolean, ["False", "no", "OFF", "0"], False),
    (state, ["failed", "FAILED"], "failed"),
    (state, ["Canceled"], "cancelled"),
    (p.parse_list, ["default,Mail", "default, Mail,", "default\r\nMail,default"], ["default", "Mail"]),
    (p.parse_duration, ["5400", "90m", "90 Min", "1h30m", "1H30M", "1 hour, 30 minutes", "1.5h"], 90 * MINUTE),
    (p.parse_duration, ["PT5M", "pt5m", "300000ms"], 5 * MINUTE),
    (p.parse_rate, ["100/60", "100/m", "100 / min", "100/1m", "100 per Minute"], (100, 60)),
    (p.parse_rate, ["0.5/s", ".5 per second", "0.500/s", "0.6/s"], (1, 2)),
    (p.parse_rate, ["0.0167/s", "0.5/30s", "1.0/m"], (1, 60)),
    (p.parse_zone, ["utc", "UTC"], ZoneInfo("UTC")),
    (p.parse_zone, ["america/new york"], ZoneInfo("America/New_York")),
    (at, ["now", "Now"], NOW),
    (at, ["5m", "+5m", "in 5 minutes", "now+5m", "PT5M"], NOW + 5 * MINUTE),
    (at, ["5m ago", "-5m", "now - 5m"], NOW - 5 * MINUTE),
    (since, ["5m", "5 min ago", "-5m"], NOW - 5 * MINUTE),
    (since, ["Yesterday"], utc("2026-06-29 22:00")),
    (at, ["tomorrow"], utc("2026-07-01 22:00")),
    (run_after, ["300", "+300"], NOW + 5 * MINUTE),
    (run_after, ["31536000"], NOW + timedelta(days=365)),
    (run_after, ["20736000"], NOW + timedelta(days=240)),
    (run_after, ["20270101s"], NOW + timedelta(seconds=20270101)),
    (run_after, ["20270101", "2027-01-01", "2027/1/1", "2026-W53-5"], utc("2026-12-31 23:00")),
    (
        at,
        [
            "2027-01-01 10:05", "2027-1-1 10:5:0", "2027-01-01t09:05z", "2027-01-01 9:05 utc", "20270101T0905Z",
            "2027-01-01 11:05:00.0 +0200", "2027-01-01T04:05-05:00", "2027-01-01 04:05 America/New_York",
        ],
        utc("2027-01-01 09:05"),
    ),
    (p.parse_json, ['{"a": "é"}', '{\r\n"a": "é"\r\n}'], {"a": "é"}),
]  # fmt: skip

REJECTED: list[tuple[Callable[[str], Any], list[str], str]] = [
    (p.parse_integer, ["", "1.5", "1,5", "five", "nan", "9" * 5000], "not an integer"),
    (p.parse_integer, ["1.000"], "ambiguous"),
    (partial(p.parse_integer, minimum=1), ["0"], "at least 1"),
    (partial(p.parse_integer, maximum=9), ["10"], "at most 9"),
    (parse_ids, ["1,234", "100,101", "#1,234", "1,234,", "1,234, 1,235", "7 1,234"], "one job ID or several"),
    (parse_ids, ["1,234,567", "12,34,567", "1 234 567", "7 1\u00a0234\u00a0567"], "Write 1234567 for"),
    (parse_ids, ["1.23457E+06", "7 1e3"], "may have been rounded"),
    (parse_ids, ["1.234.567", "1'234", "1;2"], "not an integer"),
    (at, ["2027-01-01+02:00"], "a time or a UTC offset"),
    (p.parse_id, ["1,2"], "single job ID"),
    (p.parse_number, ["inf", "NaN", ""], "not a number"),
    (p.parse_money, ["1,500", "$1,500"], "ambiguous. Write 1500 or 1.500"),
    (p.parse_money, ["1,50", "1.500,00"], "point as the decimal separator"),
    (p.parse_money, ["€5"], "not a number"),
    (p.parse_money, ["-1", "0.0000001"], "six decimal places"),
    (p.parse_size, ["", "GB", "-1"], "not a size"),
    (p.parse_boolean, ["", "maybe"], "neither true nor false"),
    (state, ["faild"], "Did you mean 'failed'"),
    (state, ["x"], "Choose from awaiting, cancelled"),
    (p.parse_list, ["", " , "], "empty"),
    (p.parse_name, [" "], "empty"),
    (p.parse_duration, ["", "-5m", "1h30", "1:30", "nan"], "not a duration"),
    (p.parse_duration, ["1M"], "minutes or months"),
    (p.parse_duration, ["1y", "2 months"], "unknown unit"),
    (p.parse_duration, ["1h 1h"], "repeats"),
    (p.parse_duration, ["1,500s"], "ambiguous"),
    (p.parse_duration, ["9999999999w"], "too long"),
    (p.parse_rate, ["100", "100/", "1/2/3"], "not a rate"),
    (p.parse_rate, ["3/s,60/h", "3/s; 60/h", "3/s 60/h", "3 per s and 60 per h"], '"3/s", "60/h"'),
    (p.parse_rate, ["3/5 min,1,000/3600, 9000/d"], '"3/5 min", "1,000/3600", "9000/d"'),
    (p.parse_rate, ["3/s,many/h", "10/500ms", "10/month", "ten/s"], "such as 100/m"),
    (p.parse_rate, ["2.5/s"], "Write 2/1s or 5/2s"),
    (p.parse_rate, ["1.000/s"], "ambiguous"),
    (p.parse_rate, ["1/0", "1/500ms"], "whole seconds"),
    (p.parse_zone, ["Berlin", "Europe/Berln"], "Did you mean 'Europe/Berlin'"),
    (p.parse_zone, ["", "localtime", "CEST", "+02:00", "../x"], "Unknown time zone"),
    (at, ["5"], "needs a unit"),
    (at, ["", "soon", "09:00", "2027-01", "in 5m ago"], "not a time"),
    (at, ["01/02/2027", "1.2.27"], "YYYY-MM-DD"),
    (run_after, ["20273101", "31122027", "1798761600", "202701011200"], "a date or a duration"),
    (at, ["2027-02-30", "20270230", "2027-01-01 25:00"], "not a valid date"),
    (at, ["2027-01-01 9:00 pm"], "24-hour"),
    (at, ["2027-03-28 02:30", "2027-10-31 02:30"], "clock change in Europe/Berlin"),
    (at, ["999999w", "9999-12-31T23:59:59-12:00"], "out of range"),
    (p.parse_json, ["", "\ufeff\r\n"], "empty"),
    (p.parse_json, ['{"a": 1, "b": {"c": 1, "c": 2}}'], "'c' appears more than once"),
    (p.parse_json, ["{'a': 1}", "{a: 1}", "{“a”: 1}"], "straight double quotes"),
    (p.parse_json, ['{"a": True}'], "lowercase"),
    (p.parse_json, ['\r\n\r\n{"a": }'], "line 3"),
]


@pytest.mark.parametrize(("parse", "texts", "expected"), ACCEPTED, ids=[case[1][0] for case in ACCEPTED])
def test_accepted_spellings(parse: Callable[[str], Any], texts: list[str], expected: Any) -> None:
    for text in texts:
        assert parse(text) == expected, text
        assert parse(f"\ufeff {text}\u00a0\r\n") == expected, text


@pytest.mark.parametrize(("parse", "texts", "message"), REJECTED, ids=[case[2] for case in REJECTED])
def test_error_names_the_problem(parse: Callable[[str], Any], texts: list[str], message: str) -> None:
    for text in texts:
        with pytest.raises(p.ParseError, match=message):
            parse(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_json_file_encodings(encoding: str) -> None:
    assert p.parse_json('{"name": "Zoë"}\r\n'.encode(encoding)) == {"name": "Zoë"}


def test_json_in_a_legacy_encoding_is_rejected() -> None:
    with pytest.raises(p.ParseError, match="Save it as UTF-8"):
        p.parse_json('{"name": "Zoë"}'.encode("cp1252"))


@pytest.mark.parametrize(("name", "expected"), [("mial", "mail"), ("MAIL", "mail"), ("reports", None)])
def test_suggestion(name: str, expected: str | None) -> None:
    assert p.suggest(name, ["default", "mail"]) == expected


@pytest.mark.parametrize(
    "text",
    [
        "17\n1\n", "  17\n   1\n\n", "17,\n,\n1,\n", "17\t\n1\t\n", '"17"\r\n"1"\r\n', "'17'\n'#1'", "17 1\n",
        "17 1 ", "17, 1", '"17" "1"\n', "\n#17 #1\n\n",
    ],
)  # fmt: skip
def test_file_has_one_id_on_each_line_or_a_single_line(text: str) -> None:
    assert parse_id_file(text) == parse_id_file(text.encode("utf-8-sig")) == [17, 1]


@pytest.mark.parametrize(
    "text",
    [
        "17\t1\n", "17,1\n", '"17","1"\n', ",1\n", "17  1\n", "      1 17\n", "     1\t17\n", "1. 17\n",
        "17 1\n18 2\n", "17, 1\n18, 2\n", "17\n18 2\n", "17 17\n18 18\n", "17\x1f1\n",
    ],
)  # fmt: skip
def test_columns_are_not_read_as_ids(text: str) -> None:
    with pytest.raises(p.ParseError, match=r"Line \d may have columns"):
        parse_id_file(text)


@pytest.mark.parametrize("text", ["17\t1", "17 1\n18 2", "17|1", "17;1", "1) 17", '"1""7"', '"17', '"1,234"'])
def test_other_text_is_refused_in_a_file_and_as_an_argument(text: str) -> None:
    for parse in (parse_ids, parse_id_file):
        with pytest.raises(p.ParseError):
            parse(text)
