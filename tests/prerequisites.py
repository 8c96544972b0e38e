"""Files and programs that some tests need and a fresh clone may lack."""

import os
from pathlib import Path
from typing import NoReturn

import pytest

ROOT = Path(__file__).resolve().parent.parent
#: The published test vectors of both contracts, which are not part of this repository.
VECTORS = Path(os.environ.get("BELAY_SHARED_FIXTURES") or ROOT.parent / "shared" / "fixtures")
#: Sample programs and their runner, which are not part of this repository either.
PROGRAMS = Path(os.environ.get("BELAY_SHARED_PROGRAMS") or VECTORS.parent / "programs")
VECTOR_SETS = ("envelope", "store-v2")


def vectors(name: str) -> Path:
    """Return the directory of a set of vectors, or skip the calling test or module."""
    if not (VECTORS / name).is_dir():
        pytest.skip(f"The {name} vectors are missing. Set BELAY_SHARED_FIXTURES.", allow_module_level=True)
    return VECTORS / name


def missing_tool(config: pytest.Config, reason: str) -> NoReturn:
    """Skip a test that needs a missing program or package, or fail it under ``--require-tools``."""
    if config.getoption("--require-tools"):
        pytest.fail(reason)
    pytest.skip(reason)
