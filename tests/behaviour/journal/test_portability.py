"""Exchange stores with Tay 1.8. Tay is not run: the tests use the layouts and checks in its source."""

from __future__ import annotations

import hashlib
import json
import shutil
import struct
from contextlib import closing
from pathlib import Path

import pytest

from django_belay.contract.outcome import Failed, Retried, Succeeded
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.format.extension import Frame
from django_belay.storage.journal.format.manifest import INFINITY
from django_belay.storage.journal.store.memory import Profile
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms
from django_belay.testing.clock import SimClock
from soak import reference_codec as codec
from tests.behaviour.operations import ack_job, add, add_running, claim
from tests.unit.journal.command_helpers import run, run_json
from tests.unit.journal.fixtures import FIXTURE_DIR
from tests.unit.journal.newer_formats_helpers import DEFINITION

WRITE = ("--durability", "write")
OPTIONS = JournalOptions(durability="write", writer="inline")
STORE_ID, EPOCH_ID = b"s" * 16, b"e" * 16
#: The manifest of a store that Tay has initialized.
FIRST_MANIFEST = {
    "base_segments": [], "captured_at": 0, "epoch_id": EPOCH_ID, "source_epoch_id": None, "source_frontier": 0,
    "source_segments": [], "store_id": STORE_ID, "tail_first_sequence": 1, "tail_segment_id": 1,
    "terminal_retention": "infinity",
}  # fmt: skip


@pytest.fixture
def root(tmp_path: Path) -> Path:
    run("init", str(tmp_path / "store"), *WRITE)
    return tmp_path / "store"


@pytest.fixture
def tay_root(tmp_path: Path) -> Path:
    """A Tay data directory with two waiting jobs, and its terminal index next to it."""
    root = tmp_path / "tay"
    segments = root / "epochs" / f"e-{EPOCH_ID.hex()}" / "segments"
    segments.mkdir(parents=True)
    manifest, segment = codec.manifest(FIRST_MANIFEST), codec.header(1, 1, STORE_ID)
    # Tay's job IDs are random, so some of them look like the keys that django-belay generates.
    for number, job_id in enumerate([b"\xf7" * 16, b"\x00" + b"\x1e" * 15], start=1):
        body = {"availability_order": number, "definition": DEFINITION, "eligible_at": 5}
        segment += codec.record(8, 1, number, struct.pack(">16sBQQQ", job_id, 1, 0, 1, 5) + codec.value(body))
    (segments / f"{1:020d}.tay").write_bytes(segment)
    (segments.parent / "MANIFEST").write_bytes(manifest)
    (root / "STORE-V2").write_bytes(codec.marker(STORE_ID))
    (root / "CURRENT").write_bytes(codec.current(STORE_ID, EPOCH_ID, manifest))
    (root / ".tay-owner.lock").touch()
    (tmp_path / "tay.terminal.0.dets").touch()
    return root


def open_store(root: Path, clock: SimClock, profile: Profile) -> closing[JournalStore]:
    return closing(JournalStore(open_journal(str(root), OPTIONS), now=clock.now(), profile=profile))


def retry_one_job(store: JournalStore, clock: SimClock) -> None:
    [job] = add_running(store, clock, max_attempts=2)
    ack_job(store, clock, job, Retried(ready_at=clock.now(), error={"error": "boom"}))


def assert_portable(root: Path) -> None:
    """Check the store with the independent reader, then check what the command reports."""
    assert {path.name for path in root.iterdir()} == {".tay-owner.lock", "STORE-V2", "CURRENT", "epochs"}
    [epoch] = (root / "epochs").iterdir()
    assert {path.name for path in epoch.iterdir()} == {"MANIFEST", "segments"}
    manifest = codec.read_value((epoch / "MANIFEST").read_bytes()[12:-4])
    assert manifest.keys() - {"availability_frontier"} == FIRST_MANIFEST.keys()
    assert manifest["terminal_retention"] == "infinity" or manifest["terminal_retention"]["hours"] >= 1
    assert codec.read_record_types(root) <= {(7, 1), (8, 1), (10, 2)}
    codec.read_store(root, reader := codec.Reader())
    assert len(set(reader.orders)) == len(reader.orders)
    assert all(order <= manifest.get("availability_frontier", order) for order in reader.orders)
    _, report = run_json("verify", str(root))
    assert (report["portable"], report["extension_records"]) == (True, 0)
    assert "  portable to Tay 1.8: yes\n" in run("inspect", str(root))


def test_strict_store_stays_portable(root: Path, clock: SimClock) -> None:
    assert_portable(root)
    with open_store(root, clock, "strict") as store:
        succeeded, failed, _ = add_running(store, clock, 3, max_attempts=1)
        ack_job(store, clock, succeeded, Succeeded(b'{"sum":3}'))
        ack_job(store, clock, failed, Failed(error={"error": "boom"}))
        add(store, clock, 2)
        retry_one_job(store, clock)
    assert_portable(root)

    with open_store(root, clock, "strict") as store:

        def enqueue_once(count: int) -> None:
            if store.journal.delta == []:
                add(store, clock)

        report = compact(
            store.journal, now_ms=floor_ms(clock.now()), retention=INFINITY, pruner=store.memory,
            throttle=enqueue_once,
        )  # fmt: skip
        assert report.caught_up_records == 1
    assert_portable(root)

    with max(root.rglob("*.tay")).open("ab") as file:
        file.write(b"TA")
    salvaged = root.with_name("salvaged")
    assert "portable to Tay 1.8: yes" in run("salvage", str(root), str(salvaged), *WRITE)
    assert_portable(salvaged)

    run("compact", str(salvaged), "--retention", "infinity", *WRITE)
    with open_store(salvaged, clock, "strict") as store:
        add(store, clock)
    assert_portable(salvaged)
    assert len(codec.read_store(salvaged)["jobs"]) == 8


def test_one_retry_in_the_default_profile_ends_portability(root: Path, clock: SimClock) -> None:
    with open_store(root, clock, "belay") as store:
        ack_job(store, clock, *add_running(store, clock))
    assert_portable(root)
    with open_store(root, clock, "belay") as store:
        retry_one_job(store, clock)
    assert run_json("inspect", str(root))[1]["portable"] is False
    assert "  extension records: 2\n  portable to Tay 1.8: no\n" in run("verify", str(root))
    run("compact", str(root), *WRITE)
    assert run_json("inspect", str(root))[1]["portable"] is False


def test_extension_records_count_even_if_they_leave_no_state(root: Path) -> None:
    with open_journal(str(root), OPTIONS) as journal:
        journal.append([Frame(mark="begin", operation="ack"), Frame(mark="abort", operation="ack")])
    _, report = run_json("inspect", str(root))
    assert (report["portable"], report["extension_records"], report["extended_jobs"]) == (False, 2, 0)
    run("compact", str(root), *WRITE)
    assert_portable(root)


def test_schedules_of_the_first_release_are_portable_after_compaction(tmp_path: Path) -> None:
    shutil.unpack_archive(FIXTURE_DIR / "schedules-0d41ca8.zip", tmp_path)
    assert run_json("inspect", str(tmp_path))[1]["portable"] is False
    run("compact", str(tmp_path), *WRITE)
    assert run_json("inspect", str(tmp_path))[1]["portable"] is True


def test_jobs_in_a_tay_store_run(tay_root: Path, clock: SimClock) -> None:
    with open_store(tay_root, clock, "strict") as store:
        add(store, clock)
        for job in claim(store, clock):
            ack_job(store, clock, job)
    run("compact", str(tay_root), *WRITE)
    assert [job["state"] for job in codec.read_store(tay_root)["jobs"].values()] == ["completed"] * 3
    assert_portable(tay_root)


def test_backup_catalogs_match_tay(tay_root: Path, tmp_path: Path) -> None:
    contents = {
        str(path.relative_to(tay_root)): path.read_bytes() for path in tay_root.rglob("*") if path.is_file()
    }
    files = {
        name: {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
        for name, data in contents.items()
    }
    catalog = {
        "version": 1, "files": files, "durability": "development_copy", "filesystem": None,
        "semantic_validation": "required", "source_rpo": "catalog_history_only", "sync_order": [],
        "files_synced": 0,
    }  # fmt: skip
    theirs, ours = tmp_path / "theirs.json", tmp_path / "ours.json"
    theirs.write_text(json.dumps(catalog))
    run("restore", str(tay_root), str(tmp_path / "restored"), str(ours), "--verify", str(theirs), *WRITE)
    written = json.loads(ours.read_text())
    assert (written["version"], written["files"]) == (1, files)  # Tay reads only these keys.
