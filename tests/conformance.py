"""The rules of both contracts, each with the tests that check it."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any


def read_conformance() -> list[dict[str, Any]]:
    contracts = tomllib.loads(Path(__file__).with_name("conformance.toml").read_text(encoding="utf-8"))
    return [*contracts["wire"], *contracts["store-v2"]]
