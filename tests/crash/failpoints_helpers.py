"""Helpers that ``test_failpoints.py`` shares with other test modules."""

from __future__ import annotations

from pathlib import Path


def read_tree(root: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in root.rglob("*")}
