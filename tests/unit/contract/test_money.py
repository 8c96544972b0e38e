"""Validation and formatting of dollar amounts."""

from decimal import Decimal
from typing import Any

import pytest

from django_belay.contract.money import Budget, Cost, format_amount


def test_amounts_keep_their_cents() -> None:
    assert [format_amount(Decimal(text)) for text in ("1.2", "0.0003", "30")] == ["1.20", "0.0003", "30"]


@pytest.mark.parametrize(("usd", "micros"), [("0.0001851", 186), ("1e-30", 1), ("0.000002", 2), ("0", 0)])
def test_cost_rounds_up_to_a_micro_dollar(usd: str, micros: int) -> None:
    assert Cost(usd=Decimal(usd)).usd_micros == micros


@pytest.mark.parametrize("usd", ["-0.0000001", "NaN", "Infinity", 0.1])
def test_cost_rejects_invalid_amounts(usd: Any) -> None:
    with pytest.raises(ValueError, match="usd must"):
        Cost(usd=usd)


def test_budget_is_never_rounded() -> None:
    with pytest.raises(ValueError, match="six decimal places"):
        Budget(usd="0.0000001")
