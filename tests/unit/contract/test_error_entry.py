"""Tests for the entries in a job's ``errors`` column."""

from __future__ import annotations

import json
import pkgutil
import re
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.error_entry import (
    ENTRY_BYTES,
    ERROR_BYTES,
    MAX_ENTRIES,
    OMITTED,
    TRACEBACK_BYTES,
    append_error_entry,
    error_entry,
    named_entry,
    storable_entry,
)
from django_belay.exceptions import ProcessDied, Snooze
from django_belay.utils.masking import clean_text

NOW = datetime(2030, 1, 1, tzinfo=UTC)

anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(st.characters()) | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(st.characters()), inner, max_size=4),
)


def is_storable(value: Any) -> bool:
    text = json.dumps(value, allow_nan=False, ensure_ascii=False)
    text.encode()
    # Ignore \u0000 when its backslash is itself escaped.
    return re.search(r"(?<!\\)(?:\\\\)*\\u0000", text) is None


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:
        return caught


def test_entry_for_exception() -> None:
    entry = error_entry(raised(ValueError("no")), attempt=3, at=NOW)
    assert (entry["error"], entry["type"], entry["attempt"]) == ("no", "ValueError", 3)
    assert entry["at"] == "2030-01-01T00:00:00Z"
    assert entry["traceback"].endswith("ValueError: no\n")


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("cannot say")


@pytest.mark.parametrize(
    "error",
    [
        UnprintableError(),
        ValueError("a\0b\ud800" * 10_000),
        ValueError(),
        KeyboardInterrupt(),
        ExceptionGroup("many", [ValueError("x" * 5_000)] * 50),
        OSError(2, "\udcff"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_unusual_exceptions_produce_storable_entries(error: BaseException) -> None:
    entry = error_entry(raised(error), attempt=1, at=NOW)
    assert is_storable(entry)
    assert entry["error"]
    assert len(entry["error"].encode()) <= ERROR_BYTES
    assert len(entry["traceback"].encode()) <= TRACEBACK_BYTES


def test_named_entry_includes_detail() -> None:
    assert named_entry("budget_exceeded", attempt=1, at=NOW, detail="6 of 5") == {
        "error": "budget_exceeded", "detail": "6 of 5", "attempt": 1, "at": "2030-01-01T00:00:00Z",
    }  # fmt: skip


@pytest.mark.release
@given(st.dictionaries(st.text(st.characters()), anything, max_size=5))
def test_arbitrary_entry_is_made_storable(entry: dict[str, Any]) -> None:
    stored = storable_entry(entry)
    assert is_storable(stored)
    assert len(json.dumps(stored).encode()) <= ENTRY_BYTES + 64
    assert storable_entry(stored) == stored


def test_oversized_entry_keeps_essential_keys() -> None:
    stored = storable_entry({"error": "no", "attempt": 1, "extra": ["x" * 2_000] * 20})
    assert stored == {"error": "no", "attempt": 1, "cut": True}


@given(st.text(st.characters()), st.integers(8, 40), st.booleans())
def test_text_is_truncated_to_byte_limit(text: str, limit: int, keep_end: bool) -> None:
    truncated = clean_text(text, max_bytes=limit, keep_end=keep_end)
    assert len(truncated.encode()) <= limit
    assert clean_text(truncated, max_bytes=limit, keep_end=keep_end) == truncated


@given(st.integers(0, 4 * MAX_ENTRIES))
def test_full_list_keeps_first_and_newest_entries(count: int) -> None:
    errors: list[Any] = []
    for n in range(count):
        errors = append_error_entry(errors, {"n": n})
    assert len(errors) <= MAX_ENTRIES
    if count > MAX_ENTRIES:
        assert errors[0] == {"n": 0}
        assert errors[1] == {OMITTED: count - MAX_ENTRIES + 1}
        assert errors[-1] == {"n": count - 1}
    else:
        assert errors == [{"n": n} for n in range(count)]


def test_is_storable_distinguishes_nul_from_escaped_backslash() -> None:
    assert is_storable({"a": r"b'\u0000'"})
    assert not is_storable({"a": "\0"})
    assert not is_storable({"a": "\\\0"})


@pytest.mark.parametrize(
    ("shop_file", "location"),
    [("/srv/shop/jobs.py", "shop.jobs:1 in send"), ("/venv/site-packages/shop/jobs.py", "bank:1 in pay")],
)
def test_location_prefers_project_code_to_installed_packages(shop_file: str, location: str) -> None:
    bank = {"__name__": "bank", "json": json}
    exec(compile("def pay(): json.loads('')", "/venv/site-packages/bank.py", "exec"), bank)
    shop = {"__name__": "shop.jobs", "pay": bank["pay"]}
    exec(compile("def send(): pay()", shop_file, "exec"), shop)
    with pytest.raises(json.JSONDecodeError) as raised:
        shop["send"]()
    error = raised.value.with_traceback(raised.tb.tb_next)  # Leaves out this test's frame.
    assert error_entry(error, attempt=1, at=datetime.now(UTC))["location"] == location


def test_process_died_keeps_its_stored_path() -> None:
    entry = error_entry(ProcessDied("boom"), attempt=1, at=datetime(2026, 1, 1, tzinfo=UTC))
    assert entry["type"] == "django_belay.engine.isolation.ProcessDied"
    assert pkgutil.resolve_name(entry["type"]) is ProcessDied


def test_group_names_its_distinct_errors() -> None:
    inner = ExceptionGroup("inner", [KeyError(), ValueError("no"), UnprintableError()])
    group = BaseExceptionGroup("rows", [Snooze(NOW), ValueError("no"), inner])
    entry = error_entry(raised(group), attempt=1, at=NOW)
    causes = "ValueError: no; KeyError; UnprintableError: (the message raised RuntimeError)"
    assert (entry["type"], entry["error"]) == ("BaseExceptionGroup", f"{causes} [rows (3 sub-exceptions)]")


def test_errors_of_a_large_group_share_its_message() -> None:
    errors = [ValueError(f"row {number} password=hunter2 " + "x" * 5000) for number in range(12)]
    message = error_entry(ExceptionGroup("rows", errors), attempt=1, at=NOW)["error"]
    assert re.findall(r"row (\d+)", message) == list("0123456789")
    assert message.endswith("; and 2 more [rows (12 sub-exceptions)]")
    assert "hunter2" not in message
