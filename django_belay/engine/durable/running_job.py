"""The API's view of the job that is calling it.

``enqueue()``, ``signal()`` and ``send()`` work in any code. Inside a job they must also skip the calls that an
earlier run made, because a resumed job runs its function from the start. ``_api/`` does that through this module.

A log handler's calls are never a divergence, because a log line usually contains the time. An equal enqueue, signal or
message is still skipped, but a Celery task is sent in every run.
"""

import sys
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from django_belay._compat.cpython import is_logging
from django_belay.contract.job import JSON, Job, NewJob
from django_belay.engine.caller.current import current_job_run, is_outside_steps
from django_belay.engine.caller.sequences import current_sequence
from django_belay.engine.durable.arguments import argument_changes
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.calls import path_checks
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.interrupts import is_handling_interrupt
from django_belay.engine.durable.short_calls import enqueues, foreign_tasks
from django_belay.engine.durable.tasks import find_sequence
from django_belay.engine.durable.waits.messages import send_once
from django_belay.storage.base import Inserted


class RunningJob:
    """One run of a job, as the calls that enqueue jobs or send signals and messages need it."""

    __slots__ = ("_job_run",)

    def __init__(self, job_run: DurableRun) -> None:
        self._job_run = job_run

    @property
    def row(self) -> Job:
        return self._job_run.job

    @property
    def accepts_calls(self) -> bool:
        """Whether calls still belong to the job. A task or thread can outlive the job's function."""
        return self._job_run.accepts_calls

    def is_handling_interrupt(self) -> bool:
        """Return whether the caller is cleaning up after a timeout, a shutdown or a lost lease."""
        return is_handling_interrupt()

    def send_once[T](
        self,
        verb: str,
        description: str,
        identities: Sequence[JSON],
        send: Callable[[str], T],
        skip: Callable[[str], T],
    ) -> T:
        """Call ``send``, or ``skip`` if an earlier run has recorded this call. Both receive an idempotency key.

        Args:
            verb: ``"signal"`` or ``"send"``. It is part of the call's stored name.
            description: The call, as a report of a divergence names it.
            identities: The data that identifies the call, followed by any former versions of that data.
        """
        names = [f"{verb}-{fingerprint(identity)[:12]}" for identity in identities]
        return send_once(self._job_run, description, names, send, skip)

    def send_task_once[T](
        self,
        task: foreign_tasks.Task,
        send: Callable[[], T],
        encode: Callable[[T], str],
        decode: Callable[[str | None], T],
    ) -> T:
        """Send another framework's task, unless an earlier run has. See ``foreign_tasks.send_once()``."""
        return foreign_tasks.send_once(self._job_run, task, send, encode, decode)

    def begin_enqueue(self, jobs: Sequence[NewJob], random_id: str | None) -> EnqueueCall | None:
        """Count an enqueue. Return ``None`` if it must insert its rows whatever earlier runs did.

        ``random_id`` is a workflow ID that differs in each run, and so does not identify the call.
        """
        effects = enqueues.get_effects(self._job_run)
        return None if effects is None else EnqueueCall(self._job_run, effects, jobs, random_id)


class EnqueueCall:
    """One enqueue by a running job, with the results that an earlier run recorded for it, if any."""

    def __init__(
        self, job_run: DurableRun, effects: SideEffects, jobs: Sequence[NewJob], random_id: str | None
    ) -> None:
        self.is_first_run = job_run.run.is_first
        self._job_run = job_run
        self._effects = effects
        self._jobs = jobs
        self._description = f"an enqueue of {jobs[0].kind}"
        # Each recorded result is [job ID, state, whether it was a duplicate, workflow ID].
        self._names, self._recorded = effects.find_any(enqueues.list_identities(job_run, jobs, random_id))
        self._saved_data = _get_saved_data(job_run)
        self._remember = effects.begin(
            self._names[0], is_send=True, saved=self._saved_data, kind=jobs[0].kind
        )

    @property
    def is_recorded(self) -> bool:
        return len(self._recorded) == len(self._jobs)

    @property
    def follows_different_save(self) -> bool:
        """Whether the job saved a model before this call in both runs, but with different data."""
        recorded_data = self._effects.sends.get(self._names[0])
        return bool(self._saved_data) and recorded_data not in (None, self._saved_data)

    def replay(self) -> tuple[list[Inserted], str | None]:
        """Return the recorded results and their workflow ID."""
        results = [
            Inserted(job_id=job_id, state=state, duplicate=duplicate)
            for job_id, state, duplicate, _ in self._recorded
        ]
        if self._job_run.run.job.errors:  # A run that was killed did not list them for the admin.
            self._effects.note_enqueued([result.job_id for result in results])
        return results, self._recorded[0][3]

    def repeat_if_path_changes(self, insert: Callable[[], object]) -> None:
        """Make the skipped call later, unless the run goes on to the call that followed its record."""

        def repeat() -> None:
            insert()
            self._remember(self._recorded)
            self._effects.record_latest()

        self._effects.hold(self._names[0], self._names[0], repeat)

    def report_if_path_changes(self) -> None:
        """Report the skipped call later, unless the run goes on to the call that followed its record."""
        report = partial(
            self._job_run.calls.diverge,
            f"It saved different data and took another path, but skipped {self._description} that an earlier "
            "run made.",
            "Move the save and the enqueue into a step.",
        )
        self._effects.hold(self._names[0], self._names[0], report)

    def check_new(self, *, in_transaction: bool) -> None:
        """Report this call, which has no record, if an earlier run did something else here."""
        if is_logging():
            return
        # A read-only replay has a transaction of its own, which explains nothing about earlier runs.
        is_replay, hooks = self._job_run.steps.is_read_only, self._job_run.services.hooks
        in_own_transaction = hooks.is_replay_in_block() if is_replay else in_transaction
        self._effects.check_new(self._description, in_transaction=in_own_transaction)
        # The same code repeats an enqueue after a rollback or a snooze, and may make another in a step or a handler.
        may_differ = in_own_transaction or self._effects.last_snooze or sys.exception()
        if self._job_run.calls.history.loaded and is_outside_steps() and not may_differ:
            self._job_run.refusals.check_job(self._description, is_child=False)

    def find_key_prefix(
        self, make_prefix: Callable[[str], str], find_job: Callable[[str], object]
    ) -> str | None:
        """Return the start of unique keys by which the run after a crash finds the rows, if they need keys.

        A row's key is the prefix followed by the row's index. A run that crashed here may have identified the call
        as an earlier release did, or by a kind's former name. If its rows exist, its prefix is returned.
        """
        place = (find_sequence(self._job_run.calls.sequence).path, self._jobs[0].kind)
        points = self._effects.list_restart_points()
        prefixes = [make_prefix(f"{point}:{name}") for point in points for name in self._names]
        first_keyless = next((index for index, job in enumerate(self._jobs) if not job.unique_key), None)
        if first_keyless is not None and place not in self._effects.searched:
            for former_prefix in prefixes[1:]:
                if find_job(f"{former_prefix}{first_keyless}"):
                    return former_prefix
            self._effects.searched.add(place)
        return prefixes[0] if prefixes else None

    def remember(self, results: Sequence[Inserted]) -> None:
        """Note that the rows have been committed. They are recorded with the job's next durable call."""
        workflow_id = self._jobs[0].workflow_id
        self._remember([[one.job_id, one.state, bool(one.duplicate), workflow_id] for one in results])
        self._effects.note_enqueued([one.job_id for one in results])


def note_data_to_save(instance: Any, update_fields: Collection[str] | None, values: object) -> None:
    """Note the field values of a model that the job is about to save outside its steps."""
    job_run = current_job_run.get()
    assert job_run is not None
    if not is_logging():
        calls_so_far = job_run.calls.begun if job_run.has_calls else 0
        job_run.last_save = calls_so_far, values
    state = job_run.calls.arguments if job_run.has_calls else None
    if state and state.given and instance._state in state.followed:
        state.given.prepare_save(state.followed[instance._state], update_fields)


def _get_saved_data(job_run: DurableRun) -> str | None:
    """Identify the data that the job last saved outside its steps, if it has made no durable call since."""
    if job_run.last_save is None:
        return None
    calls_before_save, values = job_run.last_save
    return fingerprint(values) if calls_before_save == job_run.calls.begun else None


def note_saved(instance: Any, *, created: bool, update_fields: Collection[str] | None) -> None:
    """Note that the caller has saved a model instance. This does nothing outside a job."""
    job_run = current_job_run.get()
    sequence = current_sequence.get()
    if job_run is None or sequence is None:
        return
    state = job_run.calls.arguments if job_run.has_calls else None
    followed = state.followed.get(instance._state) if state else None
    if state and state.given:
        state.given.note_saved(instance, followed, update_fields, is_in_step=bool(sequence.parents))
    if sequence.parents:
        argument_changes.note_save(instance, update_fields)
        if followed:
            followed.note_save(instance, update_fields)
    elif created and not job_run.run.is_first and not is_logging():
        list_transactions = job_run.services.hooks.watch_transactions
        # In a transaction, the row may be new after all: an earlier run may have rolled it back.
        if list_transactions and not list_transactions():
            path_checks.note_insert(job_run.calls, job_run.run.job, instance._meta.label)
