"""Test backing up, restoring and salvaging a store."""

from __future__ import annotations

import errno
import hashlib
import itertools
import json
import os
import shutil
import threading
import tracemalloc
from functools import partial
from pathlib import Path

import pytest

from django_belay.exceptions import JournalError, UnsupportedFormat
from django_belay.storage.journal.files import disk
from django_belay.storage.journal.files.backup import CopyOptions, backup, restore
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.creation import create_store
from django_belay.storage.journal.files.inspection import inspect
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import recover
from django_belay.storage.journal.files.salvage import salvage
from django_belay.storage.journal.format.extension import Frame, Operation, encode_body
from django_belay.storage.journal.format.manifest import INFINITY, Retention, decode_manifest
from soak.reference_codec import crc

from .helpers import catch_code, verify
from .history import History, dump_state
from .rare_errors_helpers import repoint

OPTIONS = JournalOptions(durability="write", writer="inline", rotation_target_bytes=4096, reserve_bytes=0)
COPY_OPTIONS = CopyOptions(durability="write")


@pytest.fixture
def base(tmp_path: Path) -> str:
    return os.path.realpath(tmp_path)


@pytest.fixture
def root(template: str, base: str) -> str:
    return shutil.copytree(template, os.path.join(base, "store"))


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A store with a base, several sealed tail segments and an active segment."""
    path = str(tmp_path_factory.mktemp("template") / "store")
    create_store(path, now_ms=1_000, retention=INFINITY, durability="write")
    history = History(seed=1)
    with open_journal(path, OPTIONS) as journal:
        for _ in range(150):
            journal.append([history.draw(journal.state)])
        compact(journal, now_ms=history.now, retention=INFINITY)
        for _ in range(80):
            journal.append([history.draw(journal.state)])
    return path


def read_tree(path: str) -> dict[str, bytes]:
    return {str(f.relative_to(path)): f.read_bytes() for f in Path(path).rglob("*") if f.is_file()}


def read_state(path: str) -> dict[str, object]:
    with acquire(path) as ownership:
        recovered = recover(ownership)
        state = dump_state(recovered.state)
        recovered.close()
    return state


def tail_file(path: str) -> Path:
    return sorted(Path(path).glob("epochs/e-*/segments/*.tay"))[-1]


def test_backup_and_restore_round_trip(root: str, base: str) -> None:
    report = backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
    assert read_tree(f"{base}/copy") == read_tree(root)
    assert report.files == len(read_tree(root))
    restore(f"{base}/copy", f"{base}/again", f"{base}/again.json", f"{base}/copy.json", COPY_OPTIONS)
    assert read_state(f"{base}/again") == read_state(root)
    catalog = json.loads(Path(f"{base}/copy.json").read_text())
    assert catalog["version"] == 1
    assert set(catalog["files"]) == set(read_tree(root))


def test_restore_rejects_backup_that_differs_from_catalog(root: str, base: str) -> None:
    backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
    with tail_file(f"{base}/copy").open("ab") as file:
        file.write(b"x")
    code = catch_code(
        restore, f"{base}/copy", f"{base}/b", f"{base}/b.json", f"{base}/copy.json", COPY_OPTIONS
    )
    assert code == "archive_checksum_mismatch"
    assert not os.path.exists(f"{base}/b")


@pytest.mark.parametrize("name", ["../planted", "{base}/planted", "epochs/../../planted", "a\0b"])
def test_restore_rejects_forged_catalog_paths(root: str, base: str, name: str) -> None:
    backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
    catalog = json.loads(Path(f"{base}/copy.json").read_text())
    catalog["files"][name.format(base=base)] = {"bytes": 0, "sha256": hashlib.sha256(b"").hexdigest()}
    Path(f"{base}/copy.json").write_text(json.dumps(catalog))
    before = sorted(os.listdir(base))
    code = catch_code(
        restore, f"{base}/copy", f"{base}/b", f"{base}/b.json", f"{base}/copy.json", COPY_OPTIONS
    )
    assert code == "archive_checksum_mismatch"
    assert sorted(os.listdir(base)) == before


def test_symlink_created_during_backup_is_not_followed(root: str, base: str) -> None:
    """A user who can write to the store must not be able to make root's backup copy other files."""
    secret = Path(f"{base}/secret")
    secret.write_bytes(b"hunter2" * 100)

    def swap(_done: int, _total: int) -> None:
        tail_file(root).unlink(missing_ok=True)
        tail_file(root).with_name(last).symlink_to(secret)

    last = tail_file(root).name
    with pytest.raises(JournalError):
        backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS, progress=swap)
    copied = [path for path in Path(base).rglob("*") if path.is_file() and not path.is_symlink()]
    assert [path for path in copied if b"hunter2" in path.read_bytes()] == [secret]


@pytest.mark.parametrize(
    ("destination", "catalog", "code"),
    [
        ("{base}/store/in", "{base}/c.json", "overlapping_paths"),
        ("{base}/copy", "{base}/store/c.json", "catalog_must_be_external"),
        ("{base}/copy", "{base}/copy/c.json", "catalog_must_be_external"),
        ("{base}/../x/copy", "{base}/c.json", "unsafe_path"),
        ("copy", "{base}/c.json", "unsafe_path"),
        ("{base}", "{base}/c.json", "overlapping_paths"),
        ("{base}/taken", "{base}/c.json", "destination_exists"),
    ],
)
def test_backup_rejects_unsafe_paths(root: str, base: str, destination: str, catalog: str, code: str) -> None:
    os.mkdir(f"{base}/taken")
    assert (
        catch_code(backup, root, destination.format(base=base), catalog.format(base=base), COPY_OPTIONS)
        == code
    )


def test_copy_rejects_locked_store_exceeded_limits_and_missing_catalog(root: str, base: str) -> None:
    with open_journal(root, OPTIONS):
        assert catch_code(restore, root, f"{base}/c", f"{base}/c.json", f"{base}/b.json") == "source_owned"
    small = CopyOptions(durability="write", max_files=3)
    assert catch_code(backup, root, f"{base}/c", f"{base}/c.json", small) == "file_budget"
    small = CopyOptions(durability="write", max_bytes=1000)
    assert catch_code(backup, root, f"{base}/c", f"{base}/c.json", small) == "byte_budget"
    assert (
        catch_code(restore, root, f"{base}/c", f"{base}/c.json", None, COPY_OPTIONS)
        == "restore_catalog_required"
    )


@pytest.mark.first_case
@pytest.mark.parametrize("moment", range(0, 30, 2))
def test_live_backup_survives_a_compaction(root: str, base: str, monkeypatch, moment: int) -> None:
    """The compaction runs just after the backup opens or creates its nth file."""
    expected, calls = read_state(root), itertools.count()

    def then_compact(function, *args):
        file = function(*args)
        if next(calls) == moment:
            compact(journal, now_ms=2_000, retention=INFINITY)
        return file

    with open_journal(root, OPTIONS) as journal, monkeypatch.context() as patch:
        for name in ("open_file", "create"):
            patch.setattr(disk, name, partial(then_compact, getattr(disk, name)))
        backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
        assert journal.generation == 1
    restore(f"{base}/copy", f"{base}/again", f"{base}/again.json", f"{base}/copy.json", COPY_OPTIONS)
    assert read_state(f"{base}/again") in (expected, read_state(root))


@pytest.mark.parametrize("partial_write", [b"TA", b"TAY\0\1", b"TAYF\1"])
def test_live_backup_omits_a_write_in_progress(root: str, base: str, partial_write: bytes) -> None:
    expected = read_tree(root)
    tail_file(root).write_bytes(tail_file(root).read_bytes() + partial_write)
    with acquire(root):
        backup(root, f"{base}/copy", f"{base}/copy.json", COPY_OPTIONS)
    assert read_tree(f"{base}/copy") == expected


def test_live_backup_does_not_split_a_batch(root: str, base: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch can hold a job's completion and its result as separate records, and takes several writes."""
    copier = threading.Thread(target=backup, args=(root, f"{base}/c", f"{base}/c.json", COPY_OPTIONS))
    effects = encode_body({"tables": {"rate": {"a": {"n": "x" * 5000}}}})

    def write_then_back_up(*args) -> int:
        monkeypatch.undo()
        written = os.pwrite(*args)
        copier.start()
        copier.join(0.2)
        return written

    with open_journal(root, JournalOptions(durability="write", writer="inline")) as journal:
        monkeypatch.setattr(os, "pwrite", write_then_back_up)
        journal.append([Operation(at=1, client="c", effects=effects, op="x", request=n) for n in (1, 2)])
        copier.join()
    assert inspect(f"{base}/c").records == inspect(root).records


def test_live_backup_rejects_a_damaged_tail(root: str, base: str) -> None:
    tail_file(root).write_bytes(tail_file(root).read_bytes() + b"garbage")
    with acquire(root):
        assert catch_code(backup, root, f"{base}/c", f"{base}/c.json", COPY_OPTIONS) == "invalid_magic"
    assert os.listdir(base) == ["store"]


def test_inspect_does_not_modify_store(root: str) -> None:
    before = read_tree(root)
    summary = inspect(root)
    assert summary.records == summary.next_sequence - 1
    assert summary.base_segments > 0
    assert verify(root)["ok"] is True
    assert read_tree(root) == before


@pytest.mark.parametrize("torn", [1, 5, 27, 40])
def test_torn_tail_is_located_and_salvaged(root: str, base: str, torn: int) -> None:
    original = inspect(root)
    file = tail_file(root)
    os.truncate(file, file.stat().st_size - torn)
    before = read_tree(root)
    report = verify(root)
    assert report["ok"] is False
    assert report["path"] == str(file)
    assert report["last_good_sequence"] < original.records
    assert report["offset"] is not None
    saved = salvage(root, f"{base}/saved", durability="write")
    assert saved.summary.records == report["last_good_sequence"] == saved.last_good_sequence
    assert saved.bytes_behind == file.stat().st_size - report["offset"]
    assert saved.summary.store_id != original.store_id
    assert read_tree(root) == before


def test_salvage_of_intact_store_keeps_everything(root: str, base: str) -> None:
    report = salvage(root, f"{base}/saved", durability="write")
    assert report.fault is None
    assert read_state(f"{base}/saved") == read_state(root)


def test_salvage_stops_at_corrupt_sealed_segment(root: str, base: str) -> None:
    files = sorted(Path(root).glob("epochs/e-*/segments/*.tay"))
    middle = files[-2]
    data = bytearray(middle.read_bytes())
    data[len(data) // 2] ^= 1
    middle.write_bytes(data)
    report = salvage(root, f"{base}/saved", durability="write")
    assert report.segments_behind == 1
    assert report.fault is not None
    assert report.summary.records == report.last_good_sequence
    open_journal(f"{base}/saved", OPTIONS).close()


def test_salvage_rejects_corrupt_base(root: str, base: str) -> None:
    first = sorted(Path(root).glob("epochs/e-*/segments/*.tay"))[0]
    data = bytearray(first.read_bytes())
    data[100] ^= 1
    first.write_bytes(data)
    assert catch_code(salvage, root, f"{base}/saved", durability="write") == "base_digest"
    assert not os.path.exists(f"{base}/saved")


def test_salvage_rejects_missing_base_segment_before_writing(root: str, base: str) -> None:
    manifest = decode_manifest(next(Path(root).glob("epochs/e-*/MANIFEST")).read_bytes())
    sorted(Path(root).glob("epochs/e-*/segments/*.tay"))[len(manifest.base_segments) - 1].unlink()
    assert catch_code(salvage, root, f"{base}/saved", durability="write") == "noncontiguous_ids"
    assert not os.path.exists(f"{base}/saved")


def test_salvage_rounds_retention_up_to_hours(root: str, base: str) -> None:
    repoint(Path(root), terminal_retention=Retention(unit="minutes", amount=61))
    assert salvage(root, f"{base}/saved", durability="write").summary.retention == "2 hours"


@pytest.mark.merge
def test_salvage_uses_bounded_memory(base: str) -> None:
    root = f"{base}/large"
    create_store(root, now_ms=1, retention=INFINITY, durability="write")
    with open_journal(root, OPTIONS) as journal:
        for number in range(1, 41):
            change = {"revision": number, "set": {"result": str(number % 10) * 1_000_000}}
            effects = encode_body({"jobs": {"07" * 16: change}})
            journal.append([Operation(at=1, client="c", effects=effects, op="ack", request=number)])
    tracemalloc.start()
    try:
        salvage(root, f"{base}/saved", durability="write")
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()


def test_output_inside_another_store_is_rejected(root: str, base: str) -> None:
    """A store that contains an unexpected directory cannot be opened."""
    other = f"{base}/other"
    create_store(other, now_ms=1, retention=INFINITY, durability="write")
    inside = f"{other}/inside"
    assert catch_code(backup, root, inside, f"{base}/c.json", COPY_OPTIONS) == "overlapping_paths"
    assert (
        catch_code(backup, root, f"{base}/copy", f"{inside}.json", COPY_OPTIONS) == "catalog_must_be_external"
    )
    assert catch_code(salvage, root, inside, durability="write") == "overlapping_paths"
    for path in (inside, f"{other}/epochs/deep/er"):
        options = {"now_ms": 1, "retention": INFINITY, "durability": "write"}
        assert catch_code(create_store, path, **options) == "overlapping_paths"
    assert verify(other)["ok"]


def test_backup_copies_nothing_if_catalog_directory_is_missing(root: str, base: str) -> None:
    assert catch_code(backup, root, f"{base}/copy", f"{base}/none/copy.json", COPY_OPTIONS) == "enoent"
    assert sorted(os.listdir(base)) == ["store"]


def test_salvage_drops_unfinished_frame(root: str, base: str) -> None:
    original = read_state(root)
    effects = encode_body({"tables": {"rate": {"a": {"n": 1}}}})
    with open_journal(root, OPTIONS) as journal:
        journal.append(
            [
                Frame(mark="begin", operation="big"),
                Operation(at=1, client="c", effects=effects, op="debit_rate", request=1),
            ]
        )
    report = salvage(root, f"{base}/saved", durability="write")
    assert report.frame_dropped
    assert not report.summary.open_frame
    assert read_state(f"{base}/saved") == original


def test_lock_file_alone_is_not_a_store(base: str) -> None:
    os.mkdir(f"{base}/s")
    Path(f"{base}/s/.tay-owner.lock").touch()
    assert catch_code(backup, f"{base}/s", f"{base}/c", f"{base}/c.json", COPY_OPTIONS) == "missing_metadata"
    assert catch_code(inspect, f"{base}/s") == "initialization_required"
    shutil.rmtree(f"{base}/s")
    assert catch_code(inspect, f"{base}/s") == "existing_root_or_lock_missing"


@pytest.mark.parametrize(
    ("damage", "name"),
    [
        ("record version", "format"),
        ("record flags", "flags"),
        ("type", "record_profile"),
        ("schema", "payload_schema"),
        ("segment version", "unsupported_segment_version"),
        ("segment flags", "unsupported_segment_flags"),
    ],
)
@pytest.mark.parametrize("segment", [-2, -1], ids=["sealed", "active"])
def test_salvage_rejects_newer_format(root: str, base: str, damage: str, name: str, segment: int) -> None:
    """The remaining records may be intact, so dropping them would lose data."""
    file = sorted(Path(root).glob("epochs/e-*/segments/*.tay"))[segment]
    data = file.read_bytes()
    newer = {
        "record version": lambda: data[:44] + rewrite_first_record(data[44:], version=2),
        "record flags": lambda: data[:44] + rewrite_first_record(data[44:], flags=1),
        "type": lambda: data[:44] + rewrite_first_record(data[44:], kind=200),
        "schema": lambda: data[:44] + rewrite_first_record(data[44:], schema=9),
        "segment version": lambda: data[:4] + b"\x02" + data[5:],
        "segment flags": lambda: with_crc(data[:5] + b"\x01" + data[6:40]) + data[44:],
    }[damage]()
    file.write_bytes(newer)
    before = read_tree(root)
    with pytest.raises(UnsupportedFormat) as caught:
        salvage(root, f"{base}/saved", durability="write")
    error = caught.value
    last_good = int.from_bytes(data[16:24], "big") - 1
    offset = 0 if damage.startswith("segment") else 44
    assert (error.refusal, error.path, error.offset) == (name, str(file), offset)
    assert error.last_good_sequence == last_good
    assert "the version that wrote it" in str(error)
    assert read_tree(root) == before
    assert not os.path.exists(f"{base}/saved")


def rewrite_first_record(
    records: bytes,
    *,
    version: int = 1,
    kind: int | None = None,
    flags: int = 0,
    schema: int | None = None,
) -> bytes:
    """Return the records with the first header modified and its checksums recomputed."""
    size = int.from_bytes(records[16:20], "big")
    head = bytearray(records[:20])
    head[4], head[6] = version, flags
    head[5] = head[5] if kind is None else kind
    head[7] = head[7] if schema is None else schema
    payload = records[24 : 24 + size]
    record = with_crc(bytes(head)) + payload + crc(bytes(head) + payload).to_bytes(4, "big")
    return record + records[len(record) :]


def with_crc(data: bytes) -> bytes:
    return data + crc(data).to_bytes(4, "big")


def test_salvage_reports_unreadable_source_file(
    root: str, base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An I/O error is not corruption, so salvage must fail instead of dropping records."""
    damaged = tail_file(root)
    original = disk.read_exactly
    damaged_info = os.stat(damaged)

    def failing(fd: int, offset: int, size: int) -> bytes:
        info = os.fstat(fd)
        if (info.st_dev, info.st_ino) == (damaged_info.st_dev, damaged_info.st_ino):
            raise OSError(errno.EIO, "injected")
        return original(fd, offset, size)

    monkeypatch.setattr(disk, "read_exactly", failing)
    with pytest.raises(JournalError) as caught:
        salvage(root, f"{base}/saved", durability="write")
    assert (caught.value.refusal, caught.value.path) == ("eio", str(damaged))
    assert not os.path.exists(f"{base}/saved")
