"""Merging ``belay_queues`` rows with the settings, and adaptive concurrency."""

from __future__ import annotations

import pytest

from django_belay.contract.admission import Limits, Rate
from django_belay.engine.options import QueueOptions, WorkerOptions
from django_belay.engine.queue_table import QueueTable, rows_from_json, rows_to_json
from django_belay.engine.worker.slots import AdaptiveLimits
from django_belay.storage.base import QueueRow


def table(*rows: QueueRow, **options: object) -> QueueTable:
    queues = QueueTable(WorkerOptions(queues={"a": QueueOptions(limit=4)}, **options), reports=True)  # type: ignore[arg-type]
    queues.apply(rows)
    return queues


def test_row_overrides_settings_per_key() -> None:
    options = table(QueueRow(name="a", opts={"global_limit": 7})).served["a"]
    assert (options.limit, options.limits) == (4, Limits(global_limit=7))


def test_deleting_row_restores_settings() -> None:
    queues = table(QueueRow(name="a", opts={"limit": 9}))
    assert queues.apply([])
    assert queues.served == {"a": QueueOptions(limit=4)}


def test_dynamic_queue_is_served_unless_queues_were_selected() -> None:
    row = QueueRow(name="b", opts={"limit": {"min": 2, "max": 8}})
    assert table(row).served["b"] == QueueOptions(limit=8, min_limit=2)
    queues = QueueTable(WorkerOptions(queues={"a": QueueOptions()}).with_queues({"a": None}))
    queues.apply([row])
    assert list(queues.served) == ["a"]


def test_command_line_concurrency_overrides_row() -> None:
    queues = QueueTable(WorkerOptions(queues={"a": QueueOptions()}).with_queues({"a": 3}))
    queues.apply([QueueRow(name="a", opts={"limit": 50, "global_limit": 5})])
    assert (queues.served["a"].limit, queues.served["a"].limits.global_limit) == (3, 5)


def test_queue_is_paused_by_settings_or_row() -> None:
    paused = QueueTable(WorkerOptions(queues={"a": QueueOptions(paused=True), "b": QueueOptions()}))
    assert paused.paused == {"a"}
    paused.apply([QueueRow(name="b", opts={}, paused=True)])
    assert paused.paused == {"a", "b"}


def test_node_pause_affects_only_that_node() -> None:
    row = QueueRow(name="a", opts={}, paused_nodes=("mars", "venus"))
    assert table(row, node_name="venus").paused == {"a"}
    assert table(row, node_name="earth").paused == frozenset()
    assert [paused for _, _, paused in rows_to_json([row], node="mars")] == [True]
    assert [paused for _, _, paused in rows_to_json([row], node="earth")] == [False]


def test_invalid_option_is_logged_once_and_ignored(caplog: pytest.LogCaptureFixture) -> None:
    broken = QueueRow(name="a", opts={"limit": "many", "global_limit": 2})
    queues = table(broken)
    queues.apply([broken])
    assert (queues.served["a"].limit, queues.served["a"].limits.global_limit) == (4, 2)
    [record] = caplog.records
    assert "'many'" in record.getMessage()
    queues.apply([QueueRow(name="a", opts={"limit": 0})])
    assert len(caplog.records) == 2


def test_rows_with_malformed_options_can_be_serialized() -> None:
    rows = [QueueRow(name="a", opts=object()), QueueRow(name="b", opts={"limit": 3}, paused=True)]
    assert rows_from_json(rows_to_json(rows, node="n")) == [
        QueueRow(name="a", opts={}),
        QueueRow(name="b", opts={"limit": 3}, paused=True),
    ]


def test_rates_lists_own_queue_first() -> None:
    rate = Rate(allowed=5, period_s=60)
    rated = QueueOptions(limits=Limits(rate=rate))
    queues = QueueTable(WorkerOptions(queues={"a": rated, "b": rated, "c": QueueOptions()}))
    assert [name for name, _ in queues.rates("b")] == ["b", "a"]


ADAPTIVE = {"q": QueueOptions(limit=20, min_limit=2)}


def rounds(limits: AdaptiveLimits, *counts: int | None) -> list[int]:
    """Record a claim round per job count (``None`` for a full round), and return the limit after each."""
    seen = []
    for count in counts:
        capacity = limits.get_limits(ADAPTIVE)["q"]
        claimed = capacity if count is None else count
        limits.record_round(
            "q", ADAPTIVE["q"], capacity=capacity, requested=capacity, claimed=claimed, is_idle=not claimed
        )
        seen.append(limits.get_limits(ADAPTIVE)["q"])
    return seen


def test_limit_doubles_after_full_round_and_halves_when_idle() -> None:
    assert rounds(AdaptiveLimits(), None, None, None, None, None, 3, 0, 0, 0, 0, 0) == [
        4, 8, 16, 20, 20, 20, 10, 5, 2, 2, 2,
    ]  # fmt: skip


def test_round_limited_by_free_slots_does_not_raise_limit() -> None:
    limits = AdaptiveLimits()
    limits.record_round("q", ADAPTIVE["q"], capacity=2, requested=1, claimed=1, is_idle=False)
    assert limits.get_limits(ADAPTIVE) == {"q": 2}


def test_throttled_queue_keeps_its_limit() -> None:
    limits = AdaptiveLimits()
    rounds(limits, None, None)
    limits.record_round("q", ADAPTIVE["q"], capacity=8, requested=8, claimed=0, is_idle=False)
    assert limits.get_limits(ADAPTIVE) == {"q": 8}


def test_changed_bounds_apply_immediately() -> None:
    limits = AdaptiveLimits()
    rounds(limits, None, None, None)
    assert limits.get_limits({"q": QueueOptions(limit=5, min_limit=1)}) == {"q": 5}
    assert limits.get_limits({"q": QueueOptions(limit=7)}) == {"q": 7}
