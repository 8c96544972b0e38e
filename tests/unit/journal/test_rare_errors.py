"""Test errors that require a forged file, an exhausted counter or a precisely timed failure."""

from __future__ import annotations

import errno
import os
import shutil
import struct
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from crc32c import crc32c

from django_belay._platform import files
from django_belay.exceptions import JournalFull
from django_belay.storage.journal.files import backup as backup_module
from django_belay.storage.journal.files import base as base_module
from django_belay.storage.journal.files import compaction as compaction_module
from django_belay.storage.journal.files import delta as delta_module
from django_belay.storage.journal.files import failpoints, layout
from django_belay.storage.journal.files import journal as journal_module
from django_belay.storage.journal.files import tail as tail_module
from django_belay.storage.journal.files.backup import CopyOptions, backup, decode_catalog, restore
from django_belay.storage.journal.files.base import BaseWriter
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.filesystem import DiskSpace
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import Journal, JournalOptions, open_journal
from django_belay.storage.journal.files.tail import Position
from django_belay.storage.journal.format import scan as scan_module
from django_belay.storage.journal.format.describe import describe
from django_belay.storage.journal.format.event_v1 import Cancelled
from django_belay.storage.journal.format.extension import encode_body
from django_belay.storage.journal.format.manifest import (
    INFINITY,
    BaseSegment,
    decode_manifest,
    encode_manifest,
)
from django_belay.storage.journal.format.metadata import decode_current
from django_belay.storage.journal.format.mutation import decode_mutation
from django_belay.storage.journal.format.record import pack_record
from django_belay.storage.journal.format.scan import SegmentScan
from django_belay.storage.journal.format.segment import SegmentHeader, encode_header
from django_belay.storage.journal.format.snapshot import decode_snapshot
from django_belay.storage.journal.state.store_state import StoreState
from soak import reference_codec
from tests.crash.power_cut import Recorder

from .fixtures import JOB, STORE, T, _metadata, snapshot
from .helpers import catch_code, catch_error
from .history import History, dump_state
from .rare_errors_helpers import repoint

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
COPY_OPTIONS = CopyOptions(durability="write")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = Path(os.path.realpath(tmp_path)) / "store"
    create_store(str(path), now_ms=1, retention=INFINITY, durability="write")
    return path


def open_with_records(root: Path, records: int = 30, **options: Any) -> Journal:
    history = History(seed=3)
    journal = open_journal(str(root), OPTIONS)
    for _ in range(records):
        journal.append([history.draw(journal.state)])
    if not options:
        return journal
    journal.close()
    return open_journal(str(root), replace(OPTIONS, **options))


def segments(root: Path) -> list[Path]:
    return sorted(root.glob("epochs/e-*/segments/*.tay"))


def test_trailing_footer_bytes_and_zero_store_id() -> None:
    header = reference_codec.header(1, 1, STORE)
    record = reference_codec.record(1, 1, 1, b"")
    footer = reference_codec.footer(1, 1, 1, STORE, header + record)
    error = catch_error(scan, header + record + footer + b"x")
    assert (error.refusal, error.details[0]) == ("corrupt_footer", "trailing_footer_bytes")
    error = catch_error(scan, reference_codec.header(1, 1, bytes(16)))
    assert (error.refusal, error.details[0]) == ("corrupt_segment_header", "invalid_store_id")


def scan(data: bytes) -> None:
    walk = SegmentScan(
        lambda at, size: data[at : at + size], len(data), expected_id=1, expected_store=None, is_last=True
    )
    for _ in walk:
        continue


def test_segment_exceeds_format_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    data = reference_codec.header(1, 1, STORE) + pack_record(8, 1, 1, b"a") + pack_record(8, 1, 2, b"b")
    monkeypatch.setattr(scan_module, "MAX_ACTIVE_BYTES", len(data) - 1)
    assert catch_code(scan, data) == "active_size_exceeds_format"
    monkeypatch.setattr(scan_module, "MAX_SEGMENT_RECORDS", 1)
    assert catch_code(scan, data) == "record_count_exceeds_format"
    monkeypatch.setattr(scan_module, "MAX_SEALED_BYTES", len(data) - 1)
    assert catch_error(scan, data).details == ("segment_size_exceeds_format",)


@pytest.mark.parametrize(
    ("first", "last", "count", "detail"),
    [
        (1, 0, 1, "invalid_last_sequence"),
        (1, 1, 0, "invalid_record_count"),
        (1, 1, 38_347_919, "invalid_record_count"),
        (1, 9, 1, "count_sequence_relation"),
        (0, 1, 1, "invalid_first_sequence"),
    ],
)
def test_footer_fields_out_of_range(first: int, last: int, count: int, detail: str) -> None:
    data = reference_codec.header(1, 1, STORE) + pack_record(8, 1, 1, b"a")
    body = struct.pack(">4sBBHQQQQ16sI", b"TAYF", 1, 0, 0, 1, first, last, count, STORE, crc32c(data))
    error = catch_error(scan, data + body + struct.pack(">I", crc32c(body)))
    assert (error.refusal, error.details[0]) == ("corrupt_footer", detail)


MANIFEST = reference_codec.read_value(_metadata()["metadata-manifest-later"][12:-4])
BASE = MANIFEST["base_segments"][0]


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"zzz": 1}, "manifest_keys"),
        ({"base_segments": [{**BASE, "x": 1}]}, "manifest_entries"),
        ({"base_segments": {}}, "manifest_entries"),
        ({"source_segments": [{"id": 1}]}, "manifest_entries"),
        ({"tail_segment_id": None}, "manifest_fields"),
        ({"tail_first_sequence": 0}, "manifest_fields"),
        ({"epoch_id": bytes(16)}, "manifest_id"),
        ({"store_id": "s"}, "manifest_id"),
        ({"source_epoch_id": bytes(16)}, "source_epoch"),
        ({"source_epoch_id": 0}, "source_epoch"),
        ({"source_frontier": -1}, "source_frontier"),
        ({"availability_frontier": 1.0}, "availability_frontier"),
        ({"captured_at": 2**63}, "captured_at"),
        ({"terminal_retention": {"days": 1}}, "terminal_retention"),
        ({"terminal_retention": {"minutes": 153_722_867_280_913}}, "terminal_retention"),
        ({"source_segments": [{"id": 2, "digest": bytes(32)}]}, "source_segments"),
        ({"source_segments": [{"id": 1, "digest": bytes(31)}]}, "source_segments"),
        ({"base_segments": [{**BASE, "id": 1.0}]}, "base_segments"),
        ({"base_segments": [{**BASE, "bytes": 63}]}, "base_segments"),
        ({"base_segments": [{**BASE, "first_sequence": 2}]}, "base_segments"),
        ({"tail_segment_id": 3}, "base_segments"),
        ({"tail_first_sequence": 5}, "base_segments"),
    ],
)
def test_invalid_manifest(changes: dict[str, Any], name: str) -> None:
    assert catch_code(decode_manifest, reference_codec.manifest({**MANIFEST, **changes})) == name


@pytest.mark.parametrize(
    "retention",
    [
        "infinity",
        {"hours": 0},
        {"minutes": 1},
        {"minutes": 153_722_867_280_912},
        {"hours": 2_562_047_788_015},
    ],
)
def test_retention_round_trip(retention: Any) -> None:
    data = reference_codec.manifest({**MANIFEST, "terminal_retention": retention})
    assert encode_manifest(decode_manifest(data)) == data


@pytest.mark.merge
def test_manifest_is_exempt_from_node_limit() -> None:
    """A list of 9,100 base segments exceeds the node limit for payloads."""
    bases = tuple(
        BaseSegment(size=100, sha256=bytes(32), first_sequence=n, segment_id=n, last_sequence=n)
        for n in range(1, 9_101)
    )
    manifest = decode_manifest(reference_codec.manifest(MANIFEST))
    large = replace(manifest, base_segments=bases, tail_segment_id=9_101, tail_first_sequence=9_101)
    assert decode_manifest(encode_manifest(large)) == large


def test_oversized_payload_and_unknown_kind() -> None:
    assert catch_code(decode_mutation, bytes(16_777_217)) == "payload_too_large"
    assert catch_code(decode_snapshot, bytes(16_777_217)) == "payload_too_large"
    assert catch_code(encode_body, "x" * 8_388_608) == "extension_body_too_large"
    assert catch_code(describe, "nonsense", b"") == catch_code(describe, "event:1:x", b"") == "unknown_kind"


def test_exhausted_revision() -> None:
    state = StoreState()
    state.apply_base(
        decode_snapshot(
            snapshot(
                2**64 - 1, 1, None, state="available", availability_order=1, eligible_at=T, next_attempt=1
            )
        )
    )
    event = Cancelled(job_id=JOB, expected_revision=2**64 - 1, at=T, execution_token=None)
    assert catch_code(state.apply, event) == "logical_revision_exhausted"


def test_manifest_of_another_epoch(root: Path) -> None:
    repoint(root, epoch_id=b"x" * 16)
    assert catch_code(inspect, str(root)) == "epoch_mismatch"


def test_base_differs_from_manifest(root: Path) -> None:
    with open_with_records(root) as journal:
        compact(journal, now_ms=1, retention=INFINITY)
        manifest = journal.recovered.manifest
    last = manifest.base_segments[-1]
    longer = (*manifest.base_segments[:-1], replace(last, last_sequence=last.last_sequence + 1))
    repoint(root, base_segments=longer, tail_first_sequence=manifest.tail_first_sequence + 1)
    assert catch_code(inspect, str(root)) == "base_inventory"


def test_tail_starts_at_wrong_sequence(root: Path) -> None:
    file = segments(root)[0]
    store = decode_current((root / "CURRENT").read_bytes()).store_id
    file.write_bytes(encode_header(SegmentHeader(segment_id=1, first_sequence=9, store_id=store)))
    error = catch_error(inspect, str(root))
    assert (error.refusal, error.details) == ("tail_frontier", (1, 9))
    file.write_bytes(file.read_bytes() + pack_record(8, 1, 9, b""))
    error = catch_error(inspect, str(root))
    assert (error.refusal, error.offset) == ("physical_sequence", 44)


def test_file_system_without_rename_noreplace(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "rename_noreplace", lambda *names: None)
    assert catch_code(open_journal, str(root), OPTIONS) == "rename_noreplace_unsupported"


def test_exhausted_counters_and_oversized_records(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_with_records(root, 1) as journal:
        planned = journal.tail.planned
        journal.tail.planned = planned._replace(next_sequence=2**64)
        assert catch_code(journal.tail.plan, [(8, 1, b"")], []) == "sequence_exhausted"
        journal.tail.planned = Position(2**64 - 1, 4000, 1, 10)
        assert catch_code(journal.tail.plan, [(8, 1, bytes(500))], []) == "segment_id_exhausted"
        journal.tail.planned = Position(1, 44, 1, 1)
        monkeypatch.setattr(tail_module, "MAX_SEALED_BYTES", 100)
        assert catch_code(journal.tail.plan, [(8, 1, bytes(500))], []) == "record_exceeds_segment"
        journal.tail.planned = planned
        monkeypatch.setattr(base_module, "MAX_SEALED_BYTES", 100)
        epochs = journal.recovered.generation.epochs
        writer = BaseWriter(epochs, STORE, target=4096, space=DiskSpace(epochs, 0))
        assert catch_code(writer.add, 7, 1, bytes(100)) == "snapshot_exceeds_segment"


@pytest.mark.parametrize("last", ["active", "sealed"])
def test_store_with_exhausted_sequence_is_read_only(
    root: Path, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    """Lower the maximum sequence instead of writing 2**64 records."""
    with open_with_records(root) as journal:
        if last == "sealed":
            journal.tail.rotate()
        expected, last_sequence = dump_state(journal.state), journal.durable_sequence
    if last == "sealed":
        segments(root)[-1].unlink()  # Simulate a crash between sealing a segment and creating the next.
    before = {file: file.read_bytes() for file in segments(root)}
    monkeypatch.setattr(journal_module, "MAX_U64", last_sequence)
    with open_journal(str(root), OPTIONS) as journal:
        assert dump_state(journal.state) == expected
        error = catch_error(journal.append, [History(seed=50).draw(journal.state)])
        assert (error.refusal, error.kind) == ("sequence_exhausted", "resource_limit")
        assert "salvage" in str(error)
        assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "sequence_exhausted"
    assert {file: file.read_bytes() for file in segments(root)} == before


def test_segment_modified_externally(root: Path) -> None:
    journal = open_with_records(root, 3)
    file = segments(root)[-1]
    data = bytearray(file.read_bytes())
    data[60] ^= 1
    file.write_bytes(data)
    assert catch_code(journal.tail.rotate) == "writer_state_mismatch"
    assert catch_code(journal.tail.rotate) == "poisoned"
    journal.close()


def test_segment_extended_externally(root: Path) -> None:
    journal = open_with_records(root, 3)
    with segments(root)[-1].open("ab") as file:
        file.write(b"x")
    assert catch_code(journal.append, [History(seed=50).draw(journal.state)]) == "write_mismatch"
    journal.close()


def test_next_segment_already_exists(root: Path) -> None:
    journal = open_with_records(root, 3)
    next_id = journal.tail.written.segment_id + 1
    (segments(root)[0].parent / f"{next_id:020d}.tay").touch()
    assert catch_code(journal.tail.rotate) == "successor_mismatch"
    journal.close()


def test_closed_journal_rejects_writes(root: Path) -> None:
    journal = open_with_records(root, 1)
    journal.close()
    journal.close()
    assert catch_code(journal.submit, []) == "mutation_not_admitted"


def test_one_compaction_at_a_time(root: Path) -> None:
    with open_with_records(root, 5) as journal:
        codes = []

        def throttle(done: int) -> None:
            codes.append(catch_code(compact, journal, now_ms=1, retention=INFINITY))

        compact(journal, now_ms=1, retention=INFINITY, throttle=throttle)
    assert set(codes) == {"compaction_not_admitted"}


def test_cancelled_compaction_stops(root: Path) -> None:
    with open_with_records(root, 20) as journal:
        code = catch_code(compact, journal, now_ms=1, retention=INFINITY, is_cancelled=lambda: True)
        assert code == "compaction_cancelled"
        assert len(os.listdir(root / "epochs")) == 1
        journal.append([History(seed=41).draw(journal.state)])


def test_insufficient_disk_space_aborts_compaction(root: Path) -> None:
    with open_with_records(root, 20, reserve_bytes=1 << 60) as journal:
        assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "insufficient_headroom"
        assert len(os.listdir(root / "epochs")) == 1
        with pytest.raises(JournalFull):
            journal.append([History(seed=9).draw(journal.state)])


def test_delta_too_large_for_a_segment(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delta_module, "MAX_ACTIVE_BYTES", 500)
    history = History(seed=21)
    with open_with_records(root, 20) as journal:

        def throttle(done: int) -> None:
            journal.append([history.draw(journal.state)])

        assert (
            catch_code(compact, journal, now_ms=1, retention=INFINITY, throttle=throttle)
            == "online_delta_too_large"
        )
        journal.append([history.draw(journal.state)])
        assert len(os.listdir(root / "epochs")) == 1


def test_missing_source_segments(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with open_with_records(root, 20) as journal:
        with monkeypatch.context() as patch:
            patch.setattr(layout, "list_segments", lambda segments: [])
            assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "source_segments_missing"
        journal.append([History(seed=31).draw(journal.state)])


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="It opens a directory through /proc.")
@pytest.mark.parametrize("damaged", ["renamed_candidate_mismatch", "published_candidate_mismatch"])
def test_base_damaged_after_it_was_checked(root: Path, monkeypatch: pytest.MonkeyPatch, damaged: str) -> None:
    real = compaction_module._check_untouched

    def corrupt(build: Any, name: str) -> None:
        if name == damaged:
            file = Path(f"/proc/self/fd/{build.segments.fd}/00000000000000000001.tay")
            data = bytearray(file.read_bytes())
            data[100] ^= 1
            file.write_bytes(data)
        real(build, name)

    monkeypatch.setattr(compaction_module, "_check_untouched", corrupt)
    journal = open_with_records(root, 20)
    assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == damaged
    assert journal.tail.poisoned
    journal.close()


def test_current_modified_during_compaction(root: Path) -> None:
    journal = open_with_records(root, 20)
    data = bytearray((root / "CURRENT").read_bytes())
    data[30] ^= 1

    def throttle(done: int) -> None:
        (root / "CURRENT").write_bytes(data)

    assert (
        catch_code(compact, journal, now_ms=1, retention=INFINITY, throttle=throttle)
        == "source_current_changed"
    )
    assert journal.tail.poisoned
    journal.close()


@pytest.mark.parametrize("point", ["compact.current.rename", "compact.current.fsync_dir"])
def test_reopening_resolves_unknown_compaction_outcome(root: Path, point: str) -> None:
    journal = open_with_records(root, 20)
    expected = journal.state.count_states()
    recorder = Recorder()
    shutil.copytree(root, root.with_name("trial"))
    with open_journal(str(root.with_name("trial")), OPTIONS) as trial, failpoints.arm(recorder):
        compact(trial, now_ms=1, retention=INFINITY)
    at = recorder.points.index(point)
    with failpoints.arm(Recorder(OSError(errno.EIO, "injected"), at)):
        assert catch_code(compact, journal, now_ms=1, retention=INFINITY) == "unknown_publication_outcome"
    assert catch_code(journal.submit, []) in ("mutation_not_admitted", "poisoned")
    journal.close()
    with open_journal(str(root), OPTIONS) as reopened:
        assert reopened.state.count_states() == expected


@pytest.mark.parametrize(
    "data",
    [b"", b"[]", b"{}", b'{"version":2}', b"[" * 100_000, b'{"version":1,"files":[]}'],
)
def test_invalid_catalog(data: bytes) -> None:
    assert catch_code(decode_catalog, data) == "invalid_catalog"


def test_oversized_catalog(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parent = root.parent
    backup(str(root), f"{parent}/copy", f"{parent}/c.json", COPY_OPTIONS)
    monkeypatch.setattr(backup_module, "MAX_CATALOG_BYTES", 10)
    error = catch_error(
        restore, f"{parent}/copy", f"{parent}/b", f"{parent}/b.json", f"{parent}/c.json", COPY_OPTIONS
    )
    assert (error.refusal, error.path) == ("catalog_budget", f"{parent}/c.json")


def test_backup_rejects_unsafe_or_incomplete_source(root: Path) -> None:
    parent = root.parent
    (root / "a\nb").touch()
    assert catch_code(backup, str(root), f"{parent}/c", f"{parent}/c.json", COPY_OPTIONS) == "unsafe_name"
    (root / "a\nb").unlink()
    (root / "link").symlink_to("CURRENT")
    assert catch_code(backup, str(root), f"{parent}/c", f"{parent}/c.json", COPY_OPTIONS) == "unsafe_file"
    (root / "link").unlink()
    segments(root)[0].unlink()
    assert catch_code(backup, str(root), f"{parent}/c", f"{parent}/c.json", COPY_OPTIONS) == "missing_history"
    assert not (parent / "c").exists()


def test_source_modified_during_backup(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parent, real = root.parent, backup_module._copy_tree

    def change(*args: Any, **options: Any) -> None:
        real(*args, **options)
        (root / "late").touch()

    monkeypatch.setattr(backup_module, "_copy_tree", change)
    assert catch_code(backup, str(root), f"{parent}/c", f"{parent}/c.json", COPY_OPTIONS) == "source_changed"
    assert not (parent / "c.json").exists()


def test_missing_store_error_includes_advice(root: Path) -> None:
    assert "must be a directory containing STORE-V2" in str(catch_error(inspect, f"{root}/none"))
