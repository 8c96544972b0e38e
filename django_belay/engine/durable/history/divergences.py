"""Report a run that has left its step history in a way that the program may have meant."""

from __future__ import annotations

from django_belay.contract.names import job_scope
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.records.divergences import MAX_DIVERGENCES, read_divergences
from django_belay.records.reserved import DIVERGED, DIVERGED_SCOPE


class Divergences:
    """The divergences of one run. Their descriptions name calls, but never contain arguments or results."""

    def __init__(self, run: Run, services: Services) -> None:
        self._run, self._services = run, services
        self.found: list[str] = []
        self._saved = 0

    def add(self, text: str) -> None:
        if text not in self.found and len(self.found) < MAX_DIVERGENCES:
            self.found.append(text)

    @property
    def has_unsaved(self) -> bool:
        return self._saved < len(self.found)

    def read_stored(self) -> list[str]:
        return read_divergences(self._services.storage.find_signal([job_scope(self._run.job.id)], DIVERGED))

    def save(self) -> None:
        """Store and log those that no earlier run of the job has reported. This blocks."""
        job, storage, now = self._run.job, self._services.storage, self._services.clock.now()
        found, stored = list(self.found), self.read_stored()
        if new := [text for text in found if text not in stored][: MAX_DIVERGENCES - len(stored)]:
            with self._services.gate:
                latest = {"job": job.id, "text": new[0]}
                storage.write_signal(DIVERGED_SCOPE, self._run.definition.kind, latest, now=now)
                storage.write_signal(job_scope(job.id), DIVERGED, stored + new, now=now)
        for text in new:
            message = "Job %s (%s) diverged from its step history. %s"
            worker_log.warning(message, job.id, job.kind, text, extra=job_log_fields(job))
        self._saved = len(found)
