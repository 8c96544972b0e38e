"""Interrupt the jobs that were cancelled with ``interrupt=True``, and pass on the revocation signals of tasks."""

from time import monotonic

from django_belay.contract.job import Lease
from django_belay.contract.outcome import Awaiting
from django_belay.engine.isolation import IsolatedRun, RevocationNotice
from django_belay.engine.run import Interrupted, Run
from django_belay.engine.services import Services
from django_belay.engine.worker.executor import Executor
from django_belay.engine.worker.timeouts import Watchdog
from django_belay.exceptions import LeaseLost, Unavailable
from django_belay.records.cancel_requests import get_interruption

POLL_S = 1.0
#: Younger runs are not checked for a cancellation, so a worker that has only short jobs reads nothing.
MIN_AGE_S = 0.5


class Interruptions:
    """Looks for the requests of all of a process's runs in one storage call, and passes them to the watchdog."""

    def __init__(self, services: Services, executor: Executor, watchdog: Watchdog) -> None:
        self._services, self._executor, self._watchdog = services, executor, watchdog
        self._found: set[Run] = set()

    def run_once(self) -> None:
        active, before = self._executor.active(), monotonic() - MIN_AGE_S
        self._found.intersection_update(active)
        runs = [run for run in active if run.started_at < before and run not in self._found]
        tasks = {
            run: run.definition.extension.get_revocation_signal(run.job)
            for run in active
            if isinstance(run, IsolatedRun) and run.definition.extension
        }
        if not (runs or tasks):
            return
        try:
            requested, signalled = self._find_requests([lease for run in runs for lease in run.leases], tasks)
        except Unavailable:  # The claim loop reports it.
            return
        for task in signalled:
            task.send(RevocationNotice())
        for run in runs:
            leases = run.leases_at_work
            # A chunk continues while any of its jobs is wanted.
            if leases and requested.keys() >= set(leases):
                self._interrupt(run, spares_undos=all(requested[lease] for lease in leases))

    def _interrupt(self, run: Run, *, spares_undos: bool) -> None:
        is_watched = run.spares_undos
        if not is_watched:
            run.read_cancel_reason(self._services.storage)
        run.spares_undos = spares_undos
        if not spares_undos:  # Otherwise a person may still ask not to wait for the step.
            self._found.add(run)
        if not is_watched:
            self._watchdog.add(run, 0, Interrupted)

    def _find_requests(
        self, leases: list[Lease], tasks: dict[IsolatedRun, Awaiting]
    ) -> tuple[dict[Lease, bool], list[IsolatedRun]]:
        """Return the leases to interrupt, each with whether to spare undos, and the tasks that have been revoked."""
        requests = [(lease, spares) for spares in (True, False) for lease in leases]
        signals = [get_interruption(one.job_id, one.attempt, spares_undos=spares) for one, spares in requests]
        signals += tasks.values()
        statuses, found = self._services.storage.check_waits([one.job_id for one in leases], signals)
        for lease in leases:
            # The journal's strict profile has no cancel flag, and cancels a running job at once.
            if (status := statuses.get(lease.job_id)) and status.state == "cancelled":
                self._executor.interrupt(lease.key, LeaseLost)
        requested = dict(request for index, request in enumerate(requests) if index in found)
        return requested, [task for index, task in enumerate(tasks, len(requests)) if index in found]
