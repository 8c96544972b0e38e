"""Helpers that ``test_rare_errors.py`` shares with other test modules."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from django_belay.storage.journal.format.manifest import (
    decode_manifest,
    encode_manifest,
)
from django_belay.storage.journal.format.metadata import decode_current, encode_current


def repoint(root: Path, **changes: Any) -> None:
    file = next(root.glob("epochs/e-*/MANIFEST"))
    data = encode_manifest(replace(decode_manifest(file.read_bytes()), **changes))
    file.write_bytes(data)
    current = decode_current((root / "CURRENT").read_bytes())
    (root / "CURRENT").write_bytes(
        encode_current(replace(current, manifest_sha256=hashlib.sha256(data).digest()))
    )
