"""Helpers that ``test_store_v2_vectors.py`` shares with other test modules."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.prerequisites import vectors

VECTOR_DIR = vectors("store-v2")


def load(name: str) -> list[dict[str, Any]]:
    cases: list[dict[str, Any]] = json.loads((VECTOR_DIR / name).read_text())
    return cases


def make_params(cases: list[dict[str, Any]]) -> list[Any]:
    return [pytest.param(case, id=case["id"]) for case in cases]
