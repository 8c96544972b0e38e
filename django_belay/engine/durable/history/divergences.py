"""Report a run that has left its step history in a way that the program may have meant."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import ReplayDiverged
from django_belay.records.reserved import DIVERGED, DIVERGED_SCOPE
from django_belay.records.step_history import MAX_DIVERGENCES, read_divergences
from django_belay.storage.base import Storage


class Divergences:
    """The divergences of one run. Their descriptions name calls, but never contain arguments or results.

    Attributes:
        is_strict: Whether a divergence fails the job. A read-only replay only collects them.
    """

    def __init__(self, run: Run, services: Services, *, is_read_only: bool) -> None:
        self._run, self._services, self._is_read_only = run, services, is_read_only
        self.is_strict = services.options.strict_replay and not is_read_only
        self.found: list[str] = []
        self._saved = 0

    def add(self, problem: str, cure: str) -> None:
        text = f"{problem} {cure}"
        if text not in self.found and len(self.found) < MAX_DIVERGENCES:
            self.found.append(text)
        self.check()

    def check(self) -> None:
        """Raise ``ReplayDiverged`` if the run must fail, even if the job's code has caught that before."""
        if self.is_strict and self.found:
            raise ReplayDiverged(f"Job {self._run.job.id} diverged from its step history. {self.found[0]}")

    @property
    def has_unsaved(self) -> bool:
        return self._saved < len(self.found) and not (self.is_strict or self._is_read_only)

    def read_stored(self) -> list[str]:
        return _read_stored(self._services.storage, self._run.job.id)

    def save(self) -> None:
        """Store and log those that no earlier run of the job has reported. This blocks."""
        found, run = list(self.found), self._run
        with self._services.gate:
            save_divergences(
                self._services.storage, run.job, run.definition.kind, found, self._services.clock.now()
            )
        self._saved = len(found)


def save_divergences(storage: Storage, job: Job, kind: str, found: Sequence[str], now: datetime) -> None:
    """Store and log the divergences of a job that it does not have yet."""
    stored = _read_stored(storage, job.id)
    new = [text for text in found if text not in stored][: MAX_DIVERGENCES - len(stored)]
    if new:
        storage.write_signal(DIVERGED_SCOPE, kind, {"job": job.id, "text": (stored + new)[0]}, now=now)
        storage.write_signal(job_scope(job.id), DIVERGED, stored + new, now=now)
    for text in new:
        message = "Job %s (%s) diverged from its step history. %s"
        worker_log.warning(message, job.id, job.kind, text, extra=job_log_fields(job))


def _read_stored(storage: Storage, job_id: int) -> list[str]:
    signal = storage.find_signal([job_scope(job_id)], DIVERGED)
    return read_divergences(signal and signal.payload)
