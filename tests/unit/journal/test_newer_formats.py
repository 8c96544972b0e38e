"""Data from newer writers is unsupported, not corrupt. The Tay 2 bytes are built from its source's layouts."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import CorruptRecord, UnsupportedFormat
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.snapshot import decode_snapshot
from soak import reference_codec as codec

from .helpers import catch_error
from .newer_formats_helpers import DEFINITION, JOB, RUNNING, append, inserted, mutation

DEFINITION_V2 = {
    **DEFINITION,
    "definition_version": 2,
    "availability_key": "smtp",
    "max_attempts": "infinity",
}
UNAVAILABLE = {"code": 8, "version": 1}


def finished(outcome: int, diagnostic: dict[str, int]) -> tuple[int, int, bytes]:
    return mutation(
        4, 3, diagnostic=diagnostic, disposition=1, execution_token=2, next_attempt=2, next_due_at=1005,
        outcome=outcome,
    )  # fmt: skip


def event(kind: int, **body: Any) -> tuple[int, int, bytes]:
    return kind, 2, codec.value({"at": 5, **body})


NEWER = {
    "tay-2.0-completion": [*RUNNING, event(14, execution_token=2, expected_revision=2, job_id=JOB, result=1)],
    "tay-2.1-gate": [event(15, availability_key="smtp", expected_revision=0, retry_at=0, status="available")],
    "tay-2.1-definition": [inserted(DEFINITION_V2)],
    "tay-2.1-outcome": [*RUNNING, finished(4, UNAVAILABLE)],
    "outcome": [*RUNNING, finished(5, {"code": 1, "version": 1})],
    "diagnostic-version": [*RUNNING, finished(1, {"code": 1, "version": 2})],
    "retry-policy-version": [inserted({**DEFINITION, "retry_policy": {"version": 2}})],
    "mutation-kind": [*RUNNING, mutation(7, 3)],
    "schema": [(8, 3, b"")],
}


def update_manifest(root: str, **changes: Any) -> Path:
    """Rewrite MANIFEST and CURRENT with valid checksums, and return the generation's directory."""
    file = next(Path(root).rglob("MANIFEST"))
    content = {**codec.read_value(file.read_bytes()[12:-4]), **changes}
    file.write_bytes(data := codec.manifest(content))
    Path(root, "CURRENT").write_bytes(codec.current(content["store_id"], content["epoch_id"], data))
    return file.parent


def assert_unsupported(root: str) -> None:
    def read_files() -> dict[Path, object]:
        return {path: path.is_file() and path.read_bytes() for path in Path(root).parent.rglob("*")}

    before = read_files()
    for error in (
        catch_error(inspect, root),
        catch_error(open_journal, root, JournalOptions(durability="write", writer="inline")),
        catch_error(salvage, root, f"{root}.new", durability="write"),
    ):
        assert isinstance(error, UnsupportedFormat)
        message = str(error).replace(root, "")
        assert "the version that wrote it" in message
        assert not any(word in message for word in ("corrupt", "salvage", "remove"))
    assert read_files() == before


@pytest.mark.parametrize("name", NEWER)
def test_newer_record_is_unsupported(root: str, name: str) -> None:
    append(root, NEWER[name])
    assert_unsupported(root)


@pytest.mark.parametrize("change", [{"definition": DEFINITION_V2}, {"diagnostic": UNAVAILABLE}])
def test_newer_snapshot_is_unsupported(change: dict[str, Any]) -> None:
    prefix = struct.pack(">16sQQB", JOB, 3, 1, 0)
    body = {
        "attempt": 1, "attempted_at": 5, "availability_order": None, "completed_at": None,
        "definition": DEFINITION, "diagnostic": {"code": 1, "version": 1}, "eligible_at": 1005,
        "inserted_at": 5, "next_attempt": 2, "state": "retryable", "terminal_at": None,
    }  # fmt: skip
    assert decode_snapshot(prefix + codec.value(body)).state == "retryable"
    with pytest.raises(UnsupportedFormat):
        decode_snapshot(prefix + codec.value(body | change))


def test_tay_2_recovery_index_is_unsupported(root: str) -> None:
    epoch = update_manifest(root, recovery_index={"bytes": 64, "format": 2})
    assert_unsupported(root)
    (epoch / "RECOVERY").write_bytes(b"TAYI\x02" + bytes(59))
    assert_unsupported(root)


def test_unknown_retention_unit_is_unsupported(root: str) -> None:
    update_manifest(root, terminal_retention={"days": 1})
    assert_unsupported(root)


@pytest.mark.parametrize("added", [0, 8])
@pytest.mark.parametrize("name", ["STORE-V2", "CURRENT", "MANIFEST"])
def test_higher_metadata_version_is_unsupported_only_with_a_valid_checksum(
    root: str, name: str, added: int
) -> None:
    file = next(Path(root).rglob(name))
    data = file.read_bytes()
    body = data[:4] + b"\x02" + data[5:-4] + bytes(added)
    file.write_bytes(body + data[-4:])
    assert isinstance(catch_error(inspect, root), CorruptRecord)
    file.write_bytes(body + codec.crc(body).to_bytes(4))
    assert_unsupported(root)


@pytest.mark.parametrize(
    "records",
    [
        [inserted({**DEFINITION, "definition_version": 0})],
        [*RUNNING, mutation(0, 3)],
        [*RUNNING, finished(2, {"code": 1, "version": 1})],
    ],
)
def test_invalid_record_of_a_known_version_is_corrupt(
    root: str, records: list[tuple[int, int, bytes]]
) -> None:
    append(root, records)
    assert isinstance(catch_error(inspect, root), CorruptRecord)
