"""Stop a run that has left its step history in a way that the program may have meant, and store warnings."""

import threading
from collections.abc import Sequence

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.engine.endings.mismatches import note_difference
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import ReplayDiverged
from django_belay.records.reports import MAX_REPORTS, Report, encode_reports
from django_belay.records.reserved import DIVERGED, DIVERGED_SCOPE
from django_belay.storage.base import Storage
from django_belay.storage.base.reports import read_reports


class Divergences:
    """The divergences and warnings of one run. Their texts name calls, but never contain arguments or results.

    The first divergence stops a worker's run. A read-only replay collects them all.

    Attributes:
        difference: The first divergence that other code could avoid, without its cure.
    """

    def __init__(self, run: Run, services: Services, *, is_read_only: bool) -> None:
        self._run, self._services, self._is_read_only = run, services, is_read_only
        self.difference: str | None = None
        self.found: list[str] = []
        self._reports: list[Report] = []
        self._saved = 0
        self._save_lock = threading.Lock()

    def add(self, problem: str, cure: str, *, is_fixable: bool = True) -> None:
        """Report a divergence. If other code would diverge too, it is not fixable and never freezes the job."""
        self.note(problem, cure, is_fixable=is_fixable)
        self.check()

    def note(self, problem: str, cure: str, *, is_fixable: bool = True) -> None:
        """Like ``add()``, but leave it to the next ``check()`` to stop the run."""
        text = f"{problem} {cure}"
        if is_fixable and self.difference is None:
            self.difference = problem
        if text not in self.found and len(self.found) < MAX_REPORTS:
            self.found.append(text)

    def warn(self, problem: str, cure: str) -> None:
        """Report lost work on the job. Unlike a divergence, this never stops it."""
        report = Report(is_warning=True, text=f"{problem} {cure}")
        if report not in self._reports and len(self._reports) < MAX_REPORTS:
            self._reports.append(report)
            if self._services.crash_test:
                self._services.crash_test.warn(f"Job {self._run.job.id} needs attention. {problem} {cure}")

    def check(self) -> None:
        """Raise ``ReplayDiverged`` if the run must fail, even if the job's code has caught that before."""
        if self.found and not self._is_read_only:
            error = ReplayDiverged(f"Job {self._run.job.id} diverged from its step history. {self.found[0]}")
            if self.difference:
                note_difference(error, self.difference)
            raise error

    @property
    def has_unsaved(self) -> bool:
        return self._saved < len(self._reports) and not self._is_read_only

    def save(self) -> None:
        """Store and log the warnings that no earlier run of the job has reported. This blocks."""
        if not self.has_unsaved:
            return
        found, job, storage = list(self._reports), self._run.job, self._services.storage
        with self._services.gate, self._save_lock:
            stored, now = read_reports(storage, job.id), self._services.clock.now()
            new = [report for report in found if report not in stored][: max(MAX_REPORTS - len(stored), 0)]
            if new:
                first = next(report for report in stored + new if report.is_warning)
                latest = {"job": job.id, "text": first.encode()}
                storage.write_signal(DIVERGED_SCOPE, self._run.definition.kind, latest, now=now)
                storage.write_signal(job_scope(job.id), DIVERGED, encode_reports(stored + new), now=now)
            log_reports(job, new)
        self._saved = len(found)


def log_reports(job: Job, reports: Sequence[Report]) -> None:
    message = "Job %s (%s) needs attention. %s"
    for report in reports:
        worker_log.warning(message, job.id, job.kind, report.text, extra=job_log_fields(job))


def list_stored_divergences(storage: Storage, job_id: int) -> list[str]:
    """Return the divergences that a job has continued after, without its warnings."""
    return [report.text for report in read_reports(storage, job_id) if not report.is_warning]
