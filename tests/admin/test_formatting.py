"""Localized formatting of numbers, durations and costs."""

from __future__ import annotations

from datetime import timedelta
from decimal import Decimal

from django.utils import translation

from django_belay._api.formatting import DisplayCount, format_dollars, format_duration, format_number
from django_belay.admin.formatting import format_tokens


def format_samples(language: str) -> list[str]:
    with translation.override(language):
        return [
            format_number(1_234_567),
            format_number(2.96, places=1),
            str(DisplayCount(5_000, has_more=True)),
            format_duration(timedelta(days=2, hours=5, minutes=3)),
            format_duration(timedelta(hours=2, minutes=5)),
            format_duration(timedelta(seconds=1.44)),
            format_duration(timedelta(milliseconds=250)),
            format_dollars(1_234_500_000),
            format_dollars(2_100),
            format_dollars(0),
            format_tokens(1_200),
        ]


def test_english_formats() -> None:
    assert format_samples("en") == [
        "1,234,567", "3.0", "5,000+", "2 d 5 h", "2 h 5 min", "1.4 s", "250 ms", "$1,234.50", "$0.0021", "$0",
        "1,200 tokens",
    ]  # fmt: skip


def test_german_formats() -> None:
    assert format_samples("de") == [
        "1.234.567", "3,0", "5.000+", "2 Tg. 5 Std.", "2 Std. 5 Min.", "1,4 Sek.", "250 ms", "1.234,50 $",
        "0,0021 $", "0 $", "1.200 Tokens",
    ]  # fmt: skip


def test_numbers_are_rounded_to_requested_places() -> None:
    assert [format_number(Decimal("0.000001"), places=6), format_number(99.6)] == ["0.000001", "100"]
