"""Numbers, spans and money read as the reader's language writes them."""

from __future__ import annotations

from datetime import timedelta
from decimal import Decimal

from django.utils import translation

from django_belay.admin.formatting import Amount, dollars, number, span, tokens


def said(language: str) -> list[str]:
    """One of each, in a language."""
    with translation.override(language):
        return [
            number(1_234_567),
            number(2.96, places=1),
            str(Amount(5_000, is_more=True)),
            span(timedelta(days=2, hours=5, minutes=3)),
            span(timedelta(hours=2, minutes=5)),
            span(timedelta(seconds=1.44)),
            span(timedelta(milliseconds=250)),
            dollars(1_234_500_000),
            dollars(2_100),
            dollars(0),
            tokens(1_200),
        ]


def test_in_english() -> None:
    assert said("en") == [
        "1,234,567", "3.0", "5,000+", "2 d 5 h", "2 h 5 min", "1.4 s", "250 ms", "$1,234.50", "$0.0021", "$0",
        "1,200 tokens",
    ]  # fmt: skip


def test_in_german() -> None:
    assert said("de") == [
        "1.234.567", "3,0", "5.000+", "2 Tg. 5 Std.", "2 Std. 5 Min.", "1,4 Sek.", "250 ms", "1.234,50 $",
        "0,0021 $", "0 $", "1.200 Tokens",
    ]  # fmt: skip


def test_a_rounded_amount_needs_no_place_that_is_empty() -> None:
    assert [number(Decimal("0.000001"), places=6), number(99.6)] == ["0.000001", "100"]
