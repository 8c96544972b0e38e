"""A run whose outcome is known without calling the job's code."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from django_belay.contract.job import Lease
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.run import Run
from django_belay.registry import JobOptions


class DecidedRun(Run):
    """A substitute run that records an exception as the outcome, without running job code.

    The other run was cancelled before it started, lost its process, or was abandoned.
    """

    __slots__ = ("error", "members", "original", "started")

    def __init__(self, original: Run, error: BaseException, *, duration_s: float = 0.0) -> None:
        # Default options: this run needs only a thread, and has no timeout.
        definition = replace(original.definition, options=JobOptions())
        super().__init__(original.job, definition, claimed_at=original.claimed_at)
        self.original = original
        self.members = original.members if isinstance(original, ChunkRun) else [original]
        self.error = error
        self.started = time.perf_counter() - duration_s

    @property
    def leases(self) -> Sequence[Lease]:
        return self.original.leases
