"""Open each store in the published vectors and check its expected state or error."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from django_belay.exceptions import JournalError
from django_belay.storage.journal.files.compaction import compact
from django_belay.storage.journal.files.journal import JournalOptions, open_journal
from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import RecoveredStore, recover
from django_belay.storage.journal.format.manifest import INFINITY

from .store_v2_vectors_helpers import load, make_params

STORES = load("stores.json")
REFERENCE = load("reference-stores.json")


def write_store(case: dict[str, Any], root: Path) -> dict[str, bytes]:
    for path, hex_bytes in case["files"].items():
        file = root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(bytes.fromhex(hex_bytes))
    return read_tree(root)


def read_tree(root: Path) -> dict[str, bytes]:
    return {
        str(file.relative_to(root)): file.read_bytes() for file in sorted(root.rglob("*")) if file.is_file()
    }


def open_store(root: Path, **options: Any) -> RecoveredStore:
    with acquire(str(root)) as ownership:
        return recover(ownership, **options)


@pytest.mark.parametrize("keep", [True, False], ids=["in memory", "packed"])
@pytest.mark.parametrize("case", make_params([*STORES, *REFERENCE]))
def test_store_vector(case: dict[str, Any], keep: bool, tmp_path: Path) -> None:
    root = Path(os.path.realpath(tmp_path)) / "store"
    before = write_store(case, root)
    expect = case["expect"]
    if expect["outcome"] == "refuse":
        with pytest.raises(JournalError) as caught:
            open_store(root, keep_in_memory=keep)
        assert caught.value.refusal in expect["reasons"]
    else:
        recovered = open_store(root, keep_in_memory=keep)
        check_accepted(recovered, expect)
        recovered.close()
    assert read_tree(root) == before


def check_accepted(recovered: RecoveredStore, expect: dict[str, Any]) -> None:
    assert recovered.state.count_states() == expect["jobs"]
    assert recovered.next_sequence == expect["next_sequence"]
    if "next_availability_order" in expect:
        assert recovered.state.next_order == expect["next_availability_order"]
    for job_id, fields in expect.get("job_states", {}).items():
        job = recovered.state.find_job(bytes.fromhex(job_id))
        assert job is not None
        assert {name: getattr(job, name) for name in fields} == fields
    if "job_states" in expect:
        assert set(recovered.state.jobs) == {bytes.fromhex(job_id) for job_id in expect["job_states"]}


def test_compacted_base_matches_reference_implementation(tmp_path: Path) -> None:
    cases = {case["id"]: case for case in REFERENCE}
    root = Path(os.path.realpath(tmp_path)) / "store"
    write_store(cases["lifecycles"], root)
    options = JournalOptions(durability="write", writer="inline", reserve_bytes=0)
    with open_journal(str(root), options) as journal:
        compact(journal, now_ms=1_790_000_100_000, retention=INFINITY, offline=True)
        segments = Path(journal.recovered.generation.segments.path)
        actual = (segments / "00000000000000000001.tay").read_bytes()
    files = cases["compacted-infinity"]["files"]
    expected = bytes.fromhex(next(data for path, data in files.items() if path.endswith("0001.tay")))
    assert actual[44:-64] == expected[44:-64]
    assert recovered_jobs(root) == set(cases["compacted-infinity"]["expect"]["job_states"])


def recovered_jobs(root: Path) -> set[str]:
    recovered = open_store(root)
    job_ids = {job_id.hex() for job_id in recovered.state.jobs}
    recovered.close()
    return job_ids


@pytest.mark.parametrize("case", make_params(REFERENCE))
def test_activation_changes_same_files_as_reference_implementation(
    case: dict[str, Any], tmp_path: Path
) -> None:
    root = Path(os.path.realpath(tmp_path)) / "store"
    before = write_store(case, root)
    open_journal(str(root), JournalOptions(durability="write", writer="inline")).close()
    after = read_tree(root)
    activation = case["expect"]["activation"]
    removed = {path for path in before if path not in after}
    assert removed == {
        path for path in before if any(is_under(path, prefix) for prefix in activation["removed"])
    }
    added = {path: data.hex() for path, data in after.items() if path not in before}
    assert added == activation["added"]
    assert all(after[path] == before[path] for path in after if path in before)


def is_under(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(prefix.rstrip("/") + "/")
