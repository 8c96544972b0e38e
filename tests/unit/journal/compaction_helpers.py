"""Helpers that ``test_compaction.py`` shares with other test modules."""

from __future__ import annotations

import random
from typing import Any

from django_belay.storage.journal.files.ownership import acquire
from django_belay.storage.journal.files.recovery import recover
from django_belay.storage.journal.format.extension import Frame, Operation, encode_body
from django_belay.storage.journal.state.store_state import StoreState

from .history import dump_state

HOUR = 3_600_000


def reread(path: str) -> dict[str, object]:
    with acquire(path) as ownership:
        recovered = recover(ownership)
        state = dump_state(recovered.state)
        recovered.close()
    return state


class RowHistory:
    """A generator of random valid operations on extended jobs, some wrapped in frames."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.ids: list[bytes] = []
        self.number = 0

    def draw(self, state: StoreState) -> list[Any]:
        self.number += 1
        effects: dict[str, Any] = {"jobs": {}, "tables": {}}
        for _ in range(self.rng.randrange(1, 4)):
            if len(self.ids) < 4 or self.rng.random() < 0.3:
                job_id = self.rng.randbytes(16)
                self.ids.append(job_id)
                columns = {
                    "id": len(self.ids),
                    "state": "ready",
                    "order": state.next_order,
                    "input": "x" * 40,
                }
                effects["jobs"][job_id.hex()] = {"revision": 1, "set": columns}
                break
            job_id = self.rng.choice(self.ids)
            entry = state.extended.get(job_id)
            if entry is None:
                continue
            name = self.rng.choice(["ready", "running", "succeeded", "failed"])
            finished_at = self.number * HOUR if name in ("succeeded", "failed") else None
            columns = {"state": name, "finished_at": finished_at, "note": self.number}
            effects["jobs"][job_id.hex()] = {"revision": entry.revision + 1, "set": columns}
        effects["tables"] = {"steps": {f"{self.number % 50}/a": {"n": self.number}}}
        item = Operation(at=1, client="c", effects=encode_body(effects), op="ack", request=self.number)
        pick = self.rng.random()
        if pick < 0.8:
            return [item]
        mark = "commit" if pick < 0.9 else "abort"
        return [Frame(mark="begin", operation="f"), item, Frame(mark=mark, operation="f")]
