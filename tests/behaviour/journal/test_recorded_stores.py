"""Stores written by earlier versions open to the same state.

Records hold the effects of operations, so changing an operation must not change how old records are read.
"""

from __future__ import annotations

import json
import zipfile
from datetime import datetime
from pathlib import Path

import pytest

from soak import reference_codec
from tests.behaviour import golden


def test_fixtures_match_their_checksums() -> None:
    sums = (golden.FOLDER / "SHA256SUMS").read_text().splitlines()
    assert dict(reversed(line.split()) for line in sums) == golden.digests()
    assert {name.split(".")[0] for name in golden.digests()} >= golden.HISTORIES.keys()


@pytest.mark.first_case
@pytest.mark.parametrize("name", sorted(path.stem for path in golden.FOLDER.glob("*.zip")))
def test_recorded_store_opens_to_the_recorded_state(name: str, tmp_path: Path) -> None:
    with zipfile.ZipFile(golden.FOLDER / f"{name}.zip") as archive:
        archive.extractall(tmp_path / "store")
    expected = json.loads((golden.FOLDER / f"{name}.json").read_text())
    now = datetime.fromisoformat(expected.pop("opened_at"))
    reference_codec.read_store(tmp_path / "store")
    store = golden.open_store(tmp_path / "store", now=now, profile=golden.HISTORIES[name][1])
    try:
        assert golden.dump_state(store, now=now) == expected
    finally:
        store.close()


@pytest.mark.release
def test_recorded_stores_cover_the_record_types(tmp_path: Path) -> None:
    pairs = {}
    for name in golden.HISTORIES:
        with zipfile.ZipFile(golden.FOLDER / f"{name}.zip") as archive:
            archive.extractall(tmp_path / name)
        pairs[name] = reference_codec.read_record_types(tmp_path / name)
    assert pairs["core"] == {(8, 1), (10, 2)}
    assert pairs["strict"] <= {(7, 1), (8, 1), (10, 2)}
    assert pairs["extended"] >= {(8, 1), (128, 1), (129, 1)}
    assert pairs["compacted"] >= {(7, 1), (128, 1), (129, 1), (130, 1)}
    assert (131, 1) in pairs["frames"]


@pytest.mark.parametrize("name", golden.HISTORIES)
def test_rerunning_a_history_produces_the_recorded_state(name: str, tmp_path: Path) -> None:
    """A failure means that an operation behaves differently than when the fixture was recorded."""
    expected = json.loads((golden.FOLDER / f"{name}.json").read_text())
    assert json.loads(json.dumps(golden.write(name, tmp_path / name))) == expected
