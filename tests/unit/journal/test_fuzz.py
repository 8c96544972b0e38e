"""Run a short coverage-guided fuzzer on the decoders, seeded with the fixtures."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.prerequisites import ROOT, missing_tool

from .fixtures import PAYLOADS, build_fixtures

pytestmark = pytest.mark.release

# An input's first byte selects its decoder, so this order must match tests.unit.journal.fuzz.DECODERS.
DECODERS = ("record", "segment", "value", "events", "current", "manifest", "marker", "catalog")
SECONDS = int(os.environ.get("BELAY_FUZZ_SECONDS", "1")) * len(DECODERS)


@pytest.fixture(autouse=True)
def _require_atheris(pytestconfig: pytest.Config) -> None:
    if importlib.util.find_spec("atheris") is None:
        missing_tool(pytestconfig, "atheris is not installed. Run 'pip install atheris'.")


def seeds(decoder: str) -> list[bytes]:
    fixtures = build_fixtures()
    if decoder == "value":
        return [
            payload for kind, schema, payload in PAYLOADS.values() if (kind, schema) not in {(7, 1), (8, 1)}
        ]
    if decoder == "events":
        return [bytes([number]) + payload for number in range(26) for _, _, payload in PAYLOADS.values()]
    if decoder in ("record", "segment"):
        return [data for name, data in fixtures.items() if name.startswith(("segment", "event"))]
    body = fixtures["metadata-manifest-later"]
    return [body, body[12:-4], fixtures["metadata-current"][:-4], fixtures["metadata-marker"][:-4]]


def test_fuzzed_input_is_rejected_or_round_trips(tmp_path: Path) -> None:
    corpus = tmp_path / "corpus"
    corpus.mkdir()
    for selector, decoder in enumerate(DECODERS):
        for number, data in enumerate(seeds(decoder)):
            (corpus / f"{decoder}-{number}").write_bytes(bytes([selector]) + data)
    process = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.unit.journal.fuzz",
            f"-max_total_time={SECONDS}",
            "-timeout=30",
            str(corpus),
        ],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr[-2000:]
