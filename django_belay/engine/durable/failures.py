"""Record what later runs must know about the error that has ended a job's function.

A replay would raise an error again if the job has made durable calls since. Such a job writes one of two markers:

- ``UNDONE`` keeps a retry from continuing. A forced retry renames it to ``FORCED``.
- A job that an accident is about to freeze writes ``FORCED`` itself. That names the failures that no longer count, so
  their calls run again with the same names and keys. A child job that fails writes the same value as ``UNDONE``, and its
  parent forces the retry.

If it would be unsafe to run the calls again, as ``later_calls`` decides, the job writes neither and *needs review*. Its
failure stands, and it makes no new call until it has reached the recorded ones.

A job whose handler has called a step writes ``HELD`` instead of ``FORCED``. Its failure then stands, so that no crash runs
the work again. Once a person has unfrozen the job, its next run replays the failure. If that ends the job again, the run
writes ``FORCED`` and the job continues at once. A handler whose bug has been fixed goes on instead. An error without a
record can't be replayed, so its ``FORCED`` has the key ``FREEZES``: if the run dies before its ack, the next one freezes
the job.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import asdict

from django_belay.contract.error_entry import step_field
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.durable.cleanup import later_calls
from django_belay.engine.endings.accidents import is_decision, iter_failed_children, may_apply
from django_belay.engine.endings.decision import Ending, Resumption
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.outcomes import RECORDED_FAILURE
from django_belay.engine.run import Run
from django_belay.exceptions import BelayError, ChildrenFailed
from django_belay.records import unfreezing
from django_belay.records.cleanup import HELD
from django_belay.records.compensations import DECLARED, has_work_to_undo
from django_belay.records.handled_error import FREEZES, RETRY_HINT, HandledError
from django_belay.records.reserved import CHILD_FAILURES, FAILED, FORCED, SPAWN
from django_belay.records.step_history import read_header, read_value, split_position

# The most calls of a handler that are sure to fit in its record.
_MAX_CALLS = 1_000


class Failure:
    """An exception that has left the job's function, as the run's step history sees it."""

    def __init__(self, error: BaseException, calls: Calls, run: Run) -> None:
        self._error, self._calls, self._run = error, calls, run
        self._handled, self._options = calls.handled, run.definition.options

    def begin(self) -> Ending:
        """Return the run's ending. If the error is not retried, add notes that say why and what to do."""
        is_recorded = self._handled.is_recorded(self._error)
        if is_recorded:
            notes = vars(self._error).setdefault("__notes__", [])  # add_note() fails for a frozen dataclass.
            notes += [RECORDED_FAILURE, self._advise(), RETRY_HINT]
        return Ending(self._error, is_recorded=is_recorded, handler_steps=self._list_handler_steps())

    def pass_over(self, ending: Ending) -> Resumption | None:
        """If the error is an accident that a replay would repeat, record how the job resumes. This blocks."""
        error, run, cleanup = self._error, self._run, self._calls.cleanup
        if not isinstance(error, Exception) or run.is_interrupted or not self._may_freeze():
            return None
        if cleanup.is_requested or find_difference(error):
            return None
        interrupted = self._handled.find_interrupted(error)
        if interrupted is not None and self._is_resumable():
            earlier = Failure(interrupted, self._calls, run)
            if earlier._is_old():
                return earlier.pass_over(ending)
        failures = self._list_records()
        if not ((failures or self._handled.is_recorded(error)) and self._is_resumable()):
            return None
        if self._needs_review():
            return Resumption.AFTER_REVIEW
        is_old = self._is_old()
        if not (is_old or (ending.is_final(run.job, self._options) and self._is_frozen_by_accident())):
            return None
        must_wait = not is_old and bool(self._list_handler_steps())
        prefix = HELD if failures and must_wait else FORCED
        number = sum(name.startswith(prefix) for name in self._calls.steps.names()) + 1
        freezes = {FREEZES: run.job.id} if must_wait and not failures else {}
        marker = self._find_held(failures) if is_old else None
        cleanup.mark(f"{prefix}accident:{number}", asdict(marker or self._describe()) | freezes)
        return Resumption.AT_ONCE if is_old else Resumption.AFTER_UNFREEZE

    def _find_held(self, failures: Sequence[str]) -> HandledError | None:
        """Return what the run that held these failures saw. A replay doesn't see the failures inside a failed step."""
        steps = list(self._calls.history.steps.values())
        marker = next((step for step in reversed(steps) if step.name.startswith(HELD)), None)
        held = marker and HandledError.read(marker, ())
        return held if held and set(failures) < set(held.reopened or ()) else None

    def _is_old(self) -> bool:
        """Return whether the job was unfrozen after the failure, and after an error that named any handler steps."""
        names, failures = self._calls.steps.names(), self._list_records()
        record = unfreezing.find_record(names)
        if not (record and failures and unfreezing.list_earlier(names).issuperset(failures)):
            return False
        return not self._list_handler_steps() or unfreezing.has_resumed_after_handler(self._run.job, record)

    def forbid_retry(self, ending: Ending) -> bool:
        """Record ``UNDONE`` if the job fails for good after it has moved past an error, and return whether it did."""
        if ending.resumption:
            return False
        is_forbidden = self._handled.is_recorded(self._error) or self._has_ended_handler(ending)
        if is_forbidden:
            self._calls.record_undone(self._describe())
        return is_forbidden

    def _has_ended_handler(self, ending: Ending) -> bool:
        """Return whether the job fails for good while handling an error that it has moved past."""
        error, handled, steps = self._error, self._error.__context__, self._calls.steps
        if isinstance(error, BelayError) or not handled or not self._handled.is_recorded(handled):
            return False
        if step_field(error) not in ({}, step_field(handled)):
            return False  # A step of the handler has failed, and can run again.
        may_resume = DECLARED in steps.history.steps or self._run.job.parent_id is not None
        if ending.handler_steps or (may_resume and self._options.freeze_on_error):
            return self._is_decision()  # After an accident, it resumes as a retry would.
        return ending.is_final(self._run.job, self._options)

    def _may_freeze(self) -> bool:
        """Return whether an accident of this run may freeze the job or an ancestor."""
        job, definition = self._run.job, self._run.definition
        is_child = job.parent_id is not None
        is_replay = self._calls.steps.is_read_only
        return not is_replay and may_apply(job.kind, definition, may_be_child=is_child)

    def _is_decision(self, child_ids: Container[int] = ()) -> bool:
        return is_decision(self._error, self._options, child_ids)

    def _is_resumable(self) -> bool:
        """Return whether the error is an accident after which an unfreeze, of the job or an ancestor, may resume it."""
        if not self._may_freeze() or self._is_decision(self._calls.numbering.spawn_of_child):
            return False
        return self._run.job.parent_id is not None or self._is_frozen_by_accident()

    def _is_frozen_by_accident(self) -> bool:
        """Return whether an accident would freeze the job itself."""
        records = self._calls.history.steps
        may_freeze = self._options.freeze_on_error and DECLARED in records
        return may_freeze and has_work_to_undo(list(records.values()))

    def _needs_review(self) -> bool:
        """Return whether the calls that followed the accident make it unsafe to run the failed work again."""
        history = self._calls.history
        later = later_calls.list_later(history, self._list_records(), self._list_handler_calls())
        return later_calls.need_review(history, later, self._list_handler_steps())

    def _list_handler_calls(self) -> list[str]:
        return self._handled.list_calls(self._error) if self._handled.is_recorded(self._error) else []

    def _list_handler_steps(self) -> list[str]:
        """Return the calls that a person must know of before the job resumes. See ``Ending``."""
        interrupted = self._handled.find_interrupted(self._error)
        return self._list_handler_calls() if interrupted is None else self._handled.list_calls(interrupted)

    def _list_records(self) -> list[str]:
        """Return the records that would make a later run raise the error again, or cancel the calls beside it."""
        error, history, records = self._error, self._calls.history, []
        failures = self._handled.list_failures(error)
        for failure in failures:
            for name in (FAILED + step for step in step_field(failure).get("steps", ())):
                if name in history.steps:
                    records.append(name)
                    if history.is_loaded(name):  # This run has not seen what the step's own handlers did.
                        break
        errors, child_ids = (error, error.__cause__ or error, *failures), self._calls.numbering.spawn_of_child
        ids = {child.job_id for one in errors for child in iter_failed_children(one, child_ids)}
        parts = [
            step for name, step in list(history.steps.items()) if ids and name.startswith(CHILD_FAILURES)
        ]
        waits = {
            step.name.rpartition(":")[0]
            for step in parts
            if any(one["job_id"] in ids for one in read_value(step))
        }
        records += [step.name for step in parts if step.name.rpartition(":")[0] in waits]
        records += later_calls.list_cancellations(history, records)
        return list(dict.fromkeys(records))

    def _describe(self) -> HandledError:
        """Return the value of the marker."""
        if self._is_resumable() and not self._needs_review():
            return HandledError(calls=self._list_handler_calls()[:_MAX_CALLS], reopened=self._list_records())
        error = self._error
        if not self._handled.is_recorded(error):
            error = error.__context__ or error
        failures, names = self._handled.list_failures(error), self._handled.list_calls(error)
        if failures:
            points = filter(None, map(self._find_failed_call, failures))
            return HandledError(calls=names[:_MAX_CALLS], can_force=False, fork_point=next(points, None))
        if len(names) > _MAX_CALLS or self._has_moved_on(names):
            return HandledError(calls=names[:_MAX_CALLS], can_force=False, fork_point=names[0])
        return HandledError(calls=names)

    def _advise(self) -> str:
        """Say what the job did after the error, and how to finish it."""
        handled, job_id = self._describe(), self._calls.cleanup.job.id
        if not handled.is_accident and self._is_resumable():  # It needs review.
            advice = f'That may have acted on the failure. For the ways to finish the job, run "belay_jobs show {job_id}".'
        else:
            advice = handled.advise(job_id, list(self._calls.history.steps.values()))
        return f"Its exception handler {handled.action}. {advice}"

    def _find_failed_call(self, failure: BaseException) -> str | None:
        """Return the innermost step, or the spawn, whose recorded failure this is."""
        spawn_of_child = self._calls.numbering.spawn_of_child
        if isinstance(failure, ChildrenFailed):
            for child in failure.failures:
                if child.job_id in spawn_of_child:
                    return SPAWN + spawn_of_child[child.job_id]
        steps: list[str] = step_field(failure).get("steps", [])
        return next((step for step in reversed(steps) if FAILED + step in self._calls.history.steps), None)

    def _has_moved_on(self, names: Sequence[str]) -> bool:
        """Return whether the job left its handler, and called another step before it raised the error again."""
        history = self._calls.history
        headers = filter(None, map(read_header, list(history.steps.values())))
        positions = {header.position: header.call for header in headers if header.arguments is not None}
        own = {*names, *history.bypassed}
        for position, call in positions.items():
            if call in own and call not in history.bypassed:
                path, number = split_position(position)
                if positions.get(f"{path}#{number + 1}", call) not in own:
                    return True
        return False
