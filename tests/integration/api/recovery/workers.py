"""Workers that take turns with the test, so that a seed decides where each run pauses, fails or dies."""

import threading
from concurrent.futures import wait
from contextlib import nullcontext

from asgiref.current_thread_executor import CurrentThreadExecutor
from django.db import connection, connections

from django_belay.db import storage_for_drain
from django_belay.exceptions import JobError, LeaseLost, ReplayDiverged
from django_belay.testing import drain
from tests.integration.api.recovery.replays import check_replay


class Declined(Exception):
    """An error that fails a job without a retry."""


TIMEOUT_S = 60
#: In the error of a cleanup job that can't replay the code in which its job was cancelled. No retry gets further.
STOPPED_EARLY = "its cleanup had to stop before that call"


class Worker(threading.Thread):
    """Runs one attempt at a time. It moves only while the test waits in ``advance()``.

    Attributes:
        is_busy: Whether it has paused in the middle of an attempt.
        is_calm: Whether to inject nothing, so that the remaining jobs can finish.
        unprotected_job: The job whose latest work awaits its ``on_abort()``. The manual says that a crash can leave
            such work behind, so the run doesn't die until its next ``hazard()``.
    """

    #: Whether to replay each job that an attempt leaves unfinished.
    checks_replays = True
    #: The operations besides ``put_step()`` and ``put_steps()`` before which it can pause or die.
    fragile_writes = ("ack", "insert_jobs")

    #: The probability of each event at each point of a run. A worker picks one of the values.
    rates = {
        "pause": (0.05, 0.25),
        "crash": (0.01, 0.06),
        ConnectionError: (0.02, 0.12),
        Declined: (0.01, 0.05),
    }

    def __init__(self, ledger, random):
        super().__init__(daemon=True)
        self.ledger, self._random = ledger, random
        self._rates = {event: random.choice(rates) for event, rates in self.rates.items()}
        self.is_busy = self.is_calm = self.is_dead = self._is_stopped = False
        self.storage = self.job_id = self.unprotected_job = self._error = None
        self._may_move, self._has_moved = threading.Semaphore(0), threading.Semaphore(0)
        self.start()

    def advance(self):
        """Start or continue an attempt, and return when it pauses or ends."""
        self._may_move.release()
        assert self._has_moved.acquire(timeout=TIMEOUT_S), "A worker is blocked."
        if self._error:
            raise AssertionError("A worker raised an exception.") from self._error

    def stop(self):
        self.is_calm = self._is_stopped = True
        self._may_move.release()
        self.join(TIMEOUT_S)

    def run(self):
        self._may_move.acquire()
        with storage_for_drain() as storage:
            self.storage = MortalStorage(storage, self)
            while not self._is_stopped:
                self._run_attempt()
                self._wait_for_turn()
        connections.close_all()

    def _run_attempt(self):
        self.is_busy = True
        try:
            for run in drain("default", limit=1).runs:
                self._report(run)
                self.check_replay(run.job_id)
        except LeaseLost:  # It died outside the job's code.
            pass
        except BaseException as error:
            self._error = error
        self.is_busy = self.is_dead = False
        self.job_id = self.unprotected_job = None

    def check_replay(self, job_id):
        if self.checks_replays:
            check_replay(self, job_id)

    def has_code_of(self, job_id):
        """Return whether every run of a job has had the code of this worker's latest attempt."""
        return True

    def _report(self, run):
        if not self.is_dead:
            self.ledger.tell(run.job_id, f"is {run.state}" + (f": {run.error!r:.160}" if run.error else ""))
        is_expected = isinstance(run.error, ConnectionError | Declined | JobError | None)
        if isinstance(run.error, ReplayDiverged) and STOPPED_EARLY in str(run.error):
            is_expected = run.state == "failed" and self.ledger.get_aborted(run.job_id)
        self.ledger.require(is_expected, run.job_id, f"raised {run.error!r}")

    def _wait_for_turn(self):
        self._has_moved.release()
        if not self._is_stopped:
            self._may_move.acquire()

    def _happens(self, event):
        return not self.is_calm and self._random.random() < self._rates[event]

    def pause_or_die(self, where):
        if self.is_dead:  # Another task of the run has died.
            raise LeaseLost
        # A paused transaction would block everyone else on SQLite.
        if not connection.in_atomic_block and self._happens("pause"):
            self.ledger.tell(self.job_id, f"pauses {where}")
            self._wait_for_turn()
        self.maybe_die(where)

    def maybe_die(self, where):
        if not self.unprotected_job and self._happens("crash"):
            self.ledger.tell(self.job_id, f"DIES {where}")
            self.is_dead = True
            raise LeaseLost

    def hazard(self, where):
        """Mark a point in a job's code at which anything can happen."""
        self.unprotected_job = None
        self.pause_or_die(where)
        for error in (ConnectionError, Declined):
            if self._happens(error):
                raise error(where)


class MortalStorage:
    """Lets a worker pause or die before each write, and die after a step's. It then stores nothing more."""

    def __init__(self, storage, worker):
        self._storage, self._worker = storage, worker

    def __getattr__(self, name):
        attribute = getattr(self._storage, name)

        def call(*args, **kwargs):
            if self._worker.is_dead:
                raise LeaseLost
            if name == "put_step":
                self._worker.pause_or_die(f"before it records {args[1].name}")
            elif name == "put_steps":
                self._worker.pause_or_die(f"before it records {args[1][0].name}")
            elif name in self._worker.fragile_writes:
                self._worker.pause_or_die(f"before {name}()")
            result = attribute(*args, **kwargs)
            if name == "put_step" and not args[1].name.startswith("$"):
                self._worker.maybe_die(f"after it records {args[1].name}")
            if name == "ack_and_claim" and result[1].jobs:
                self._worker.job_id = result[1].jobs[0].id
            return result

        return call if callable(attribute) else attribute


class LockstepExecutor(CurrentThreadExecutor):
    """Stops an async job's event loop during each synchronous call, so that its tasks take turns in a fixed order."""

    def submit(self, *args, **kwargs):
        future = super().submit(*args, **kwargs)
        wait([future], TIMEOUT_S)
        return future


def get_mortal_storage():
    """Stand in for ``storage_for_drain()``."""
    return nullcontext(threading.current_thread().storage)
