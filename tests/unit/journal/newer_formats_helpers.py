"""Helpers that ``test_newer_formats.py`` shares with other test modules."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

from soak import reference_codec as codec

JOB = bytes(range(1, 17))
POLICY = {"base_ms": 1000, "cap_ms": 60_000, "jitter_divisor": 4, "version": 1}
DEFINITION = {
    "args": {}, "definition_version": 1, "max_attempts": 3, "queue_key": "default", "retry_policy": POLICY,
    "scheduled_at": None, "timeout_ms": 30_000, "worker_key": "mail",
}  # fmt: skip


def mutation(kind: int, revision: int, **body: Any) -> tuple[int, int, bytes]:
    return 8, 1, struct.pack(">16sBQQQ", JOB, kind, revision - 1, revision, 5) + codec.value(body)


def inserted(definition: dict[str, Any]) -> tuple[int, int, bytes]:
    return mutation(1, 1, availability_order=1, definition=definition, eligible_at=5)


RUNNING = [inserted(DEFINITION), mutation(3, 2, attempt=1, cycle_token=1)]


def append(root: str, records: list[tuple[int, int, bytes]]) -> None:
    with next(Path(root).rglob("*.tay")).open("ab") as file:
        for sequence, (kind, schema, payload) in enumerate(records, start=1):
            file.write(codec.record(kind, schema, sequence, payload))
