"""Keep what a job changes in its process from reaching later jobs.

Reading the state after each job would be slow, and could not tell a leftover from a change that another job is still
using. The functions that change it are wrapped instead, and a run that calls one *holds* that state. If job 1 is in
``contextlib.chdir()`` when job 2 ends, nothing happens. When the last holder ends, the state is compared:

==========================================================  ===================================================
It has its expected value.                                  Nothing happens.
The change can be undone.                                   It is, before the job's outcome is logged.
A module made the change on import, and may rely on it.     The new value is expected from now on.
Any other change                                            The process is replaced, once for a state and kind.
==========================================================  ===================================================

``look()`` finds the changes that no wrapper has seen, such as an assignment to ``sys.stdout``.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import wraps
from typing import Any

from django_belay._compat import cpython
from django_belay.engine.processes.shared_state import STATES, Logging, State
from django_belay.engine.run import Run, active_run
from django_belay.engine.telemetry import call_hook, worker_log

MAX_JOBS_NAMED = 5

#: The ID of the latest job of each kind.
Jobs = dict[str, int]


class StateGuard:
    """Watches the state of a process that runs jobs. It does nothing until it is started."""

    def __init__(self) -> None:
        self._leave_once: Callable[[str], bool] | None = None
        self._list_runs: Callable[[], Sequence[Run]] = tuple
        self._states: dict[type[State], State] = {}
        self._held_by_all: list[State] = []
        self._lock = threading.RLock()
        self._holders: dict[State, set[Run]] = {}
        self._former_holders: dict[State, Jobs] = {}
        self._imported: set[State] = set()
        self._ended: Jobs = {}  # Since the last look.
        #: For each change that a look has found, the runs that may still need it and the jobs that may have made it.
        self._found: dict[State, tuple[Sequence[Run], Jobs]] = {}
        self._reported: set[str] = set()

    def wrap_setters(self) -> None:
        states = defaultdict(list)
        for state in STATES:
            for path in state.setters:
                states[path].append(state)
        cpython.wrap_everywhere(states, lambda path, function: self._wrap(path, function, states[path]))

    def keep_logging(self) -> None:
        """Watch only what a process that runs a single job needs, which is to log that job's outcome."""
        self._states = {Logging: Logging()}

    def start(
        self, leave_once: Callable[[str], bool], list_runs: Callable[[], Sequence[Run]] | None = None
    ) -> None:
        """Expect the current state.

        Args:
            leave_once: Replaces the process for a cause. Returns false if that has been tried before.
            list_runs: Returns the unfinished runs. Without it, jobs run one at a time and nothing calls ``look()``.
        """
        self._leave_once, self._list_runs = leave_once, list_runs or tuple
        self._states = {state: state() for state in STATES}
        self._held_by_all = [] if list_runs else [one for one in self._states.values() if not one.setters]

    def accept(self) -> None:
        """Expect the current state, after code that sets the process up. Skip what another job is changing."""
        with self._lock:
            for state in self._states.values():
                if self._holders.get(state, set()) <= {active_run()}:
                    state.accept()

    def _wrap(
        self, path: str, function: Callable[..., Any], kinds: Sequence[type[State]]
    ) -> Callable[..., Any]:
        @wraps(function)
        def setter(*args: Any, **kwargs: Any) -> Any:
            run = active_run()
            states = [self._states[kind] for kind in kinds if kind in self._states]
            if run is None or not states:
                return function(*args, **kwargs)
            with run.uninterrupted(), self._lock:
                for state in states:
                    self._holders.setdefault(state, set()).add(run)
                    if not state.can_undo and cpython.is_importing():
                        self._imported.add(state)
            with ExitStack() as stack:
                for state in states:
                    stack.enter_context(state.around_setter(path, [*args, *kwargs.values()]))
                return function(*args, **kwargs)

        return setter

    def release(self, run: Run) -> None:
        """Deal with what a run has left, once its code has ended. This is called for every run, so it must be fast."""
        if self._states:
            self._ended[run.job.kind] = run.job.id
            if self._holders or self._found or self._held_by_all:
                call_hook(self._release, run)

    def _release(self, run: Run) -> None:
        for state in self._held_by_all:
            if state.has_changed():
                self._holders[state] = {run}
        if self._holders or self._found:
            self._settle()

    def look(self) -> None:
        """Find the changes that no wrapper has seen. Any job that has run since the last look may have made one."""
        with self._lock:
            earlier = self._list_runs()
            changed = [one for one in self._states.values() if one not in self._holders and one.has_changed()]
            runs = [*earlier, *self._list_runs()]  # One may have started or ended meanwhile.
            ended, self._ended = self._ended, {}
            for state in changed:
                self._found.setdefault(state, (runs, ended | _list_jobs(runs)))
            self._settle()

    def _settle(self) -> None:
        with self._lock:
            for state in self._states.values():
                if state in self._holders:
                    self._settle_held(state)
                if state in self._found:
                    self._settle_found(state)

    def _settle_held(self, state: State) -> None:
        runs = self._holders[state]
        ended = [run for run in runs if run.has_ended]
        runs.difference_update(ended)
        self._former_holders.setdefault(state, {}).update(_list_jobs(ended))
        if runs:
            return
        del self._holders[state]
        jobs = self._former_holders.pop(state)
        if state in self._imported:
            self._imported.remove(state)
            state.accept()
        elif state.has_changed():
            self._repair(state, f"{_name_jobs(jobs)} changed", cause=f"{state.name}:{min(jobs)}")

    def _settle_found(self, state: State) -> None:
        suspects, jobs = self._found.pop(state)
        if state in self._holders or not state.has_changed():
            return
        subject = f"{_name_jobs(jobs)} probably changed"
        if not jobs:  # One of the project's own threads has done it.
            state.accept()
        elif not all(run.has_ended for run in suspects):
            self._found[state] = suspects, jobs
        elif state.can_undo and not isinstance(state, Logging) and self._is_busy():
            # A running job may have made the same change again, and still need it.
            self._found[state] = (), jobs
            self._replace(state.describe(), subject, cause=state.name)
        else:
            self._repair(state, subject, cause=state.name)

    def _is_busy(self) -> bool:
        return any(run.has_begun and not run.has_ended for run in self._list_runs())

    def _repair(self, state: State, subject: str, *, cause: str) -> None:
        change = state.describe()
        if not state.undo():
            state.accept()
            self._replace(change, subject, cause=cause)
        elif state.is_reported:
            self._report(change, subject, "restoring it", cause=cause)

    def _replace(self, change: str, subject: str, *, cause: str) -> None:
        if self._leave_once and self._leave_once(cause):
            self._reported.discard(cause)
            outcome = "replacing the process once its running jobs have finished"
        else:
            outcome = "keeping the process, because one has already been replaced for that"
        self._report(change, subject, outcome, cause=cause)

    def _report(self, change: str, subject: str, outcome: str, *, cause: str) -> None:
        if self._leave_once and cause not in self._reported:
            self._reported.add(cause)
            worker_log.warning(
                '%s %s, which all jobs in the process share; %s. Undo the change in the job, or use isolation="process".',
                subject,
                change,
                outcome,
            )


def _list_jobs(runs: Collection[Run]) -> Jobs:
    return {run.job.kind: run.job.id for run in runs}


def _name_jobs(jobs: Jobs) -> str:
    names = [f"{job_id} ({kind})" for kind, job_id in list(jobs.items())[-MAX_JOBS_NAMED:]]
    rest = " or another" if len(jobs) > len(names) else ""
    return f"Job {' or '.join(names)}{rest}"


guard = StateGuard()
