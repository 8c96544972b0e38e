"""End a job that an error stops although it has attempts left, and record how a person can continue it.

A job stops if a recorded failure escapes, if any error leaves the handler of one that has no record, if a handler gives
up, or if a run doesn't return to a handler. See ``calls.handlers``. It then writes a ``HandledError``: as ``HELD`` if it is
about to be frozen, and otherwise as ``UNDONE``. A retry by the job's ID turns either into ``FORCED``, after which the
records that it lists no longer count.
"""

from collections.abc import Collection
from dataclasses import asdict, replace
from functools import cached_property
from itertools import dropwhile, takewhile

from django_belay.contract.error_entry import step_field
from django_belay.contract.names import is_reserved
from django_belay.engine.durable.calls.handlers import Handler, HandlerMissed
from django_belay.engine.durable.calls.matching import Calls
from django_belay.engine.endings.accidents import is_decision, iter_failed_children, may_apply
from django_belay.engine.endings.decision import Ending
from django_belay.engine.endings.mismatches import find_difference
from django_belay.engine.endings.outcomes import RECORDED_FAILURE, get_cause
from django_belay.engine.run import Run
from django_belay.exceptions import BelayError, Fail
from django_belay.records.cleanup import HELD, UNDONE
from django_belay.records.compensations import DECLARED, WITHDRAWN, calls_undo, has_work_to_undo
from django_belay.records.fork import get_point
from django_belay.records.handled_error import FREEZES, RETRY_HINT, HandledError
from django_belay.records.lines import holds_turn
from django_belay.records.reserved import CALLED, CHILD_FAILURES, FAILED, HANDLER, SPAWN
from django_belay.records.step_history import read_value

# The most calls of a handler that are sure to fit in its record.
_MAX_CALLS = 1_000


class Failure:
    """An exception that has left the job's function, as the run's step history sees it."""

    def __init__(self, error: BaseException, calls: Calls, run: Run) -> None:
        self._error, self._calls, self._run = error, calls, run
        self._handlers, self._options = calls.handlers, run.definition.options

    def begin(self) -> Ending:
        """Return the run's ending. If the error is not retried, add notes that say why and what to do."""
        error = self._error
        if not self._is_stop():
            calls = [call for handler in self._handlers.list_left(error) for call in handler.calls]
            return Ending(error, fallback_steps=calls)
        handled = self._describe()
        if isinstance(error, Exception):
            advice = handled.advise(self._calls.cleanup.job.id, list(self._calls.history.steps.values()))
            notes = vars(error).setdefault("__notes__", [])  # add_note() fails for a frozen dataclass.
            notes += [RECORDED_FAILURE, f"Its exception handler {handled.action}. {advice}", RETRY_HINT]
        return Ending(error, handled=handled)

    def record(self) -> bool:
        """Write the marker of a job that stops, and return whether it does. This blocks."""
        self._calls.deferred.record_kept()
        if not self._is_stop():
            return False
        value = asdict(self._describe())
        if self._will_freeze():
            number = sum(name.startswith(HELD) for name in self._calls.steps.names()) + 1
            self._calls.cleanup.mark(f"{HELD}accident:{number}", value | {FREEZES: self._run.job.id})
        else:
            self._calls.cleanup.mark(UNDONE, value)
        return True

    def _is_stop(self) -> bool:
        error = self._error
        if not isinstance(error, Exception | Fail):
            return False
        if isinstance(error, HandlerMissed) or self._handlers.is_final(error) or self._given_up:
            return True
        has_children = bool(self._calls.numbering.spawn_of_child)
        return has_children and not find_difference(error) and bool(self._list_child_failures())

    @cached_property
    def _given_up(self) -> BaseException | None:
        """The recorded failure whose handler has raised a decision, if one has."""
        error, handled = self._error, self._error.__context__
        if isinstance(error, BelayError) or handled is None or find_difference(error):
            return None
        is_own = step_field(error) in ({}, step_field(handled))  # Otherwise the handler's step can run again.
        return handled if is_own and self._handlers.list_failures(handled) and self._is_decision() else None

    def _is_decision(self) -> bool:
        return is_decision(self._error, self._options, self._calls.numbering.spawn_of_child)

    def _will_freeze(self) -> bool:
        records = self._calls.history.steps
        job, holds = self._run.job, holds_turn(self._run.job.meta)
        may_freeze = (holds or DECLARED in records) and may_apply(
            job.kind, self._run.definition, may_freeze=holds
        )
        return may_freeze and not self._is_decision() and (holds or has_work_to_undo(list(records.values())))

    def _describe(self) -> HandledError:
        """Return the value of the marker."""
        error, names = self._error, self._calls.steps.names()
        handlers = self._handlers.list_left(error)
        failures = self._list_failure_records(handlers)
        first = {HANDLER + error.call} if isinstance(error, HandlerMissed) else self._list_entrances(failures)
        records = {*failures, *first, *(name for handler in handlers for name in handler.records)}
        later = list(dropwhile(lambda name: name not in records, names))
        entrances = [name for name in later if name.startswith(HANDLER)]
        # A job that has missed a handler may have left it long ago, so not every later call is the handler's.
        own = [
            name.removeprefix(HANDLER) for name in (entrances if isinstance(error, HandlerMissed) else later)
        ]
        made = self._handlers.count_calls(error)
        for name in (name for name in failures if name.startswith(FAILED)):
            made |= read_value(self._calls.history.steps[name]).get("handled", {})
        calls = list(dict.fromkeys([*made, *filter(_is_call, own)]))
        depths = {call: made[call] for call in calls[:_MAX_CALLS] if made[call] > 1}
        own_calls = len(calls if isinstance(error, HandlerMissed) else made)
        # The first record can follow the handler's withdrawal, or the failures of concurrent calls.
        before = list(takewhile(lambda name: not _is_call(name), reversed(names[: len(names) - len(later)])))
        has_withdrawn = any(name.startswith(WITHDRAWN) for name in (*later, *(before if entrances else ())))
        has_child = any(name.startswith((SPAWN, CALLED)) for name in (*calls, *own))
        handled = HandledError(
            calls=calls[:_MAX_CALLS], own_calls=own_calls, depths=depths, is_decision=self._is_decision()
        )
        earlier = [self._calls.history.steps[name] for name in names[: len(names) - len(later)]]
        if has_withdrawn or has_child or calls_undo((*calls, *later), earlier):
            handled = replace(handled, can_force=False, fork_point=self._find_fork_point(failures, calls))
        nearby = {*before, *later} if failures else set()
        reopened = [
            name for name in names if name in records or (name in nearby and self._is_unanswered(name))
        ]
        return replace(handled, reopened=[*reopened, *(name for name in entrances if name not in records)])

    def _list_failure_records(self, handlers: Collection[Handler]) -> list[str]:
        """Return the records that would make a later run raise the error again."""
        error, records = self._error, self._calls.history.steps
        failures = self._handlers.list_failures(self._given_up or error)
        replaced = error.__context__
        # An error may have replaced a failure without naming it as its cause, before any handler made a call.
        if handlers and replaced is not None and not self._handlers.list_left(replaced):
            failures += self._handlers.list_failures(replaced)
        steps = [FAILED + step for one in failures for step in step_field(one).get("steps", ())]
        return [name for name in steps if name in records] + self._list_child_failures(failures)

    def _list_child_failures(self, failures: Collection[BaseException] = ()) -> list[str]:
        """Return the records of the waits whose failed child jobs are in the error, which a wait may have returned."""
        errors = (self._error, get_cause(self._error) or self._error, *failures)
        child_ids, records = self._calls.numbering.spawn_of_child, self._calls.history.steps
        ids = {child.job_id for one in errors for child in iter_failed_children(one, child_ids)}
        parts = [name for name in list(records) if name.startswith(CHILD_FAILURES)] if ids else []
        failed = (name for name in parts if any(one["job_id"] in ids for one in read_value(records[name])))
        waits = {name.rpartition(":")[0] for name in failed}
        return [name for name in parts if name.rpartition(":")[0] in waits]

    def _list_entrances(self, failures: Collection[str]) -> set[str]:
        """Return the records of the handlers inside failed steps, which a replay doesn't enter."""
        nested = (
            name for one in failures for name in self._calls.history.nested_in(one.removeprefix(FAILED))
        )
        return {name for name in nested if name.startswith(HANDLER)}

    def _is_unanswered(self, name: str) -> bool:
        """Return whether a record is that of another call that failed or was cancelled, and that had no fallback."""
        return name.startswith(FAILED) and name.removeprefix(FAILED) not in self._handlers.answered

    def _find_fork_point(self, failures: list[str], calls: list[str]) -> str | None:
        """Return the innermost failed step, the spawn of a failed child job, or else the handler's first call."""
        spawns = self._calls.numbering.spawn_of_child
        points = [name.removeprefix(FAILED) for name in reversed(failures) if name.startswith(FAILED)]
        for name in failures:
            if name.startswith(CHILD_FAILURES):
                ids = (one["job_id"] for one in read_value(self._calls.history.steps[name]))
                points += (SPAWN + spawns[job_id] for job_id in ids if job_id in spawns)
        return next(filter(None, map(get_point, (*points, *calls))), None)


def _is_call(name: str) -> bool:
    return not is_reserved(name) or name.startswith(SPAWN)
