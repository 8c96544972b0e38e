"""Test that records with valid checksums but invalid content raise only JournalError."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.extension import decode_body, decode_extension, encode_body
from django_belay.storage.journal.format.manifest import INFINITY, Retention
from django_belay.storage.journal.state.rows import SCALAR_COLUMNS, read_row
from soak import reference_codec

from .expiry import compact_by_age
from .helpers import catch_code

OPTIONS = JournalOptions(durability="write", writer="inline", reserve_bytes=0)
STORE, EPOCH, JOB = b"S" * 16, b"E" * 16, b"J" * 16


def make_store(root: Path, *records: tuple[int, int, bytes]) -> str:
    """Create a store whose tail contains the given records, with valid checksums."""
    segments = root / "epochs" / f"e-{EPOCH.hex()}" / "segments"
    segments.mkdir(parents=True)
    (root / ".tay-owner.lock").touch()
    manifest = reference_codec.manifest(
        {
            "base_segments": [], "captured_at": 1, "epoch_id": reference_codec.Opaque(EPOCH), "source_epoch_id": None,
            "source_frontier": 0, "source_segments": [], "store_id": reference_codec.Opaque(STORE),
            "tail_first_sequence": 1, "tail_segment_id": 1, "terminal_retention": "infinity",
        }
    )  # fmt: skip
    (segments.parent / "MANIFEST").write_bytes(manifest)
    (root / "STORE-V2").write_bytes(reference_codec.marker(STORE))
    (root / "CURRENT").write_bytes(reference_codec.current(STORE, EPOCH, manifest))
    frames = [
        reference_codec.record(kind, schema, n, data)
        for n, (kind, schema, data) in enumerate(records, start=1)
    ]
    (segments / f"{1:020d}.tay").write_bytes(reference_codec.header(1, 1, STORE) + b"".join(frames))
    return str(root)


def operation(effects: bytes) -> tuple[int, int, bytes]:
    body = {"at": 1, "client": "c", "effects": reference_codec.Opaque(effects), "op": "insert", "request": 1}
    return 128, 1, reference_codec.value(body)


def changes(columns: str) -> tuple[int, int, bytes]:
    return operation(b'{"jobs":{"%b":{"revision":1,"set":{%b}}}}' % (JOB.hex().encode(), columns.encode()))


@pytest.mark.parametrize("column", SCALAR_COLUMNS)
@pytest.mark.parametrize("content", ["[]", "{}", '["succeeded"]'])
def test_in_memory_columns_reject_lists_and_objects(tmp_path: Path, column: str, content: str) -> None:
    path = make_store(tmp_path / "store", operation(b"{}"), changes(f'"{column}":{content}'))
    assert catch_code(inspect, path) == "invalid_extension"
    report = salvage(path, f"{tmp_path}/saved", durability="write")
    assert (report.last_good_sequence, report.summary.records) == (1, 1)
    row = reference_codec.value(
        {
            "job_id": reference_codec.Opaque(JOB),
            "row": reference_codec.Opaque(b'{"%b":%b,"revision":1}' % (column.encode(), content.encode())),
        }
    )
    assert catch_code(read_row, decode_extension(129, 1, row)) == "invalid_extension"


@pytest.mark.parametrize("state", ["null", "1", "true", '"no state"'])
def test_job_with_unknown_state_is_not_pruned(tmp_path: Path, state: str) -> None:
    path = make_store(tmp_path / "store", changes(f'"state":{state}'))
    with open_journal(path, OPTIONS) as journal:
        compact_by_age(journal, now_ms=2, retention=Retention(unit="hours", amount=1))
    assert inspect(path).extended_jobs == 1


@pytest.mark.parametrize("number", ["1e999", "-1e999", "NaN", "Infinity", "9" * 5000, "1" * 400 + ".5"])
def test_unencodable_number_is_rejected(tmp_path: Path, number: str) -> None:
    """For example, 1e999 is valid JSON but parses as infinity, which a compaction could not write back."""
    path = make_store(tmp_path / "store", changes(f'"x":{number}'))
    assert catch_code(inspect, path) == "invalid_extension"


@pytest.mark.parametrize("depth", [10, 300, 2_000, 500_000])
def test_nested_value_is_rejected_or_survives_compaction(tmp_path: Path, depth: int) -> None:
    path = make_store(tmp_path / "store", changes('"x":' + "[" * depth + "]" * depth))
    if (name := outcome(inspect, path)) != "ok":
        assert name == "invalid_extension"
        return
    with open_journal(path, OPTIONS) as journal:
        compact(journal, now_ms=2, retention=INFINITY)
    assert inspect(path).extended_jobs == 1


@pytest.mark.parametrize("spare", range(-40, 40, 4))
def test_nesting_near_recursion_limit_raises_no_recursion_error(spare: int) -> None:
    """A value may be encoded deeper in the call stack than it was decoded."""
    depth = sys.getrecursionlimit() - stack_depth() + spare

    def write(content: Any, further: int) -> bytes:
        return encode_body(content) if further == 0 else write(content, further - 1)

    def write_back() -> None:
        write(decode_body(b"[" * depth + b"]" * depth), 60)

    assert outcome(write_back) in ("ok", "invalid_extension")


def outcome(call: Callable[..., object], *args: object) -> str:
    """Return the error code raised by a call, or "ok" if it succeeds."""
    try:
        call(*args)
    except JournalError as error:
        return error.refusal
    return "ok"


def stack_depth() -> int:
    frame, count = sys._getframe(), 0
    while frame is not None:
        frame, count = frame.f_back, count + 1  # type: ignore[assignment]
    return count
