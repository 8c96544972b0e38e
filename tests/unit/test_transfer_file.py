"""Export files with very long lines."""

from __future__ import annotations

import codecs
import hashlib
import json
import tracemalloc
from pathlib import Path

import pytest

from django_belay.storage import transfer_file
from django_belay.storage.transfer import TABLES
from django_belay.storage.transfer_file import FORMAT, MAX_UNVERIFIED_BYTES, TransferError


def export_lines(*values: str) -> list[bytes]:
    counts = {**dict.fromkeys(TABLES, 0), "steps": len(values)}
    header = {"format": FORMAT, "version": 1, "counts": counts}
    rows = [{"table": "steps", "row": {"value": value}} for value in values]
    lines = [json.dumps(line).encode() + b"\n" for line in (header, *rows)]
    return [*lines, b'{"end":true,"sha256":"%s"}\n' % hashlib.sha256(b"".join(lines)).hexdigest().encode()]


@pytest.mark.first_case
@pytest.mark.parametrize("has_footer", [False, True])
@pytest.mark.parametrize("filler", [b"\0", b"x", b" "])
@pytest.mark.merge
def test_endless_line_is_rejected_in_bounded_memory(tmp_path: Path, filler: bytes, has_footer: bool) -> None:
    header, footer = export_lines()
    path = tmp_path / "export"
    path.write_bytes(header + filler * (24 * MAX_UNVERIFIED_BYTES) + (b"\n" + footer) * has_footer)
    tracemalloc.start()
    try:
        with pytest.raises(TransferError, match="is corrupt"):
            transfer_file.check(path)
        assert tracemalloc.get_traced_memory()[1] < 8 * MAX_UNVERIFIED_BYTES
    finally:
        tracemalloc.stop()
        path.unlink()


@pytest.mark.parametrize("is_from_windows", [False, True])
@pytest.mark.parametrize("excess", [-2, -1, 0, 1, 2 * MAX_UNVERIFIED_BYTES])
def test_long_rows_are_read(tmp_path: Path, excess: int, is_from_windows: bool) -> None:
    value = "x" * (MAX_UNVERIFIED_BYTES - len(export_lines("")[1]) + excess)
    data = b"".join(export_lines(value, "short", value))
    path = tmp_path / "export"
    path.write_bytes(codecs.BOM_UTF8 + data.replace(b"\n", b"\r\n") if is_from_windows else data)
    assert transfer_file.check(path)["steps"] == 3
    assert [row["value"] for _, row in transfer_file.read_rows(path)] == [value, "short", value]
