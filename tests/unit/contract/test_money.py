"""Formatting of dollar amounts."""

from decimal import Decimal

from django_belay.contract.money import format_amount


def test_amounts_keep_their_cents() -> None:
    assert [format_amount(Decimal(text)) for text in ("1.2", "0.0003", "30")] == ["1.20", "0.0003", "30"]
