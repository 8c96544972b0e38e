"""Freeze a job before changed code repeats its work under another name.

The step history matches a call only with the record at its own position, so it misses two ways to pay twice:

- A job has taken the new branch of a guard into a child job, and a worker with the old code resumes it. The old
  branch's step has no record, so it would run. See ``check_guards()``.
- A payment was unanswered when its step was renamed or moved into a child job. The new call would get another
  idempotency key. See ``find_unanswered()``, and ``find_child()`` for the move out of a child job.

Both rules consider only the sequences that the new call holds up, because any other may still reach its own calls.

Both also stop a run that has not returned to a handler that called a step. See ``handlers``.
"""

from typing import NoReturn

from django_belay.engine.caller.sequences import CallSequence, get_caller
from django_belay.engine.durable.calls import earlier, legacy, path_checks
from django_belay.engine.durable.calls.matching import Calls, Refused
from django_belay.engine.durable.history.earlier_calls import EarlierCall, Kind, get_head, is_ahead
from django_belay.engine.durable.tasks import find_sequence, is_caller
from django_belay.engine.run import Run
from django_belay.exceptions import ConfigurationError, ReplayDiverged, StepMismatch
from django_belay.records.final_work import advise_fork
from django_belay.records.reserved import CLEANUP, STARTED
from django_belay.records.step_history import CallName, join_path, read_header


def check_refused(calls: Calls, step: str | None = None) -> None:
    """Keep a step, by default the caller's or else the job, from going on after it has caught a refusal."""
    if calls.refused and (step or ("", *calls.sequence.parents)[-1]) in calls.refused:
        raise Refused


class Refusals:
    """The checks of a new call in a resumed run. They have no state of their own."""

    def __init__(self, run: Run, calls: Calls) -> None:
        self._run, self._calls, steps = run, calls, calls.steps
        self._history, self._earlier = steps.history, steps.earlier_calls

    def _is_exempt(self) -> bool:
        """Cleanup leaves the job's path on purpose, and another framework's task need not follow one."""
        is_cleanup = self._calls.cleanup.is_requested or self._run.job.kind.startswith(CLEANUP)
        return is_cleanup or self._run.definition.extension is not None

    def check_job(self, description: str, *, is_child: bool = True) -> None:
        """Refuse a call that has no record, and that starts another job."""
        sequence = find_sequence(self._calls.sequence)
        if not is_caller(sequence):
            return
        self._calls.check_handler(self._calls.handlers.find_missed(sequence))
        if is_child:
            self.check_guards(f"made {description}", sequence, get_caller())
        unanswered = self.find_unanswered(sequence, get_caller())
        if unanswered:
            self.refuse_for(unanswered, f"made {description}", sequence.parents)

    def check_guards(self, action: str, sequence: CallSequence, runner: object, *, step: str = "") -> None:
        """Refuse a new call if the run has read neither a guard's marker nor a call that was recorded after it.

        Args:
            step: The call's name, if it is a ``ctx.step()``.
        """
        self._calls.check_handler(self._calls.handlers.find_missed(sequence))
        if self._is_exempt():
            return
        if later := legacy.find_old_call(self._calls, sequence, step):
            self._diverge(
                f"It made a new call without reaching {later!r}, which an earlier run reached.",
                "An exception handler may have made that call. If it has undone the job's work, cancel the job.",
                sequence.parents,
            )
        for guard in self._earlier.ahead(Kind.GUARD):
            if guard.order < self._history.forced_at:  # The job need not return to the guards in its handler.
                continue
            call = None if step else self._find_guarded(guard, sequence, runner)
            call = call or self._find_settled(guard, sequence, runner)
            if call:
                self._refuse(
                    f"{action} without reaching {call!r}, which an earlier run reached after the patch marker "
                    f"{guard.name!r}.",
                    "Code from before that guard can't resume the job, so run it with code that has the guard. If "
                    "the call is new, guard it with patched() too.",
                    sequence.parents,
                )

    def _find_guarded(self, guard: EarlierCall, sequence: CallSequence, runner: object) -> str | None:
        """Return a child job or a signal wait that the caller has not reached, and that follows a marker.

        Once the run has read a later record, the guard may just have been removed, and a step added further on. In that
        case, only a child job is returned.
        """
        for outer in earlier.iter_held_up(sequence, runner):
            for child in earlier.iter_children(self._calls, outer):
                if child.order > guard.order:
                    return child.name
        if guard.parents != sequence.parents or not earlier.is_alone(self._calls):
            return None
        return path_checks.find_signal_wait(self._earlier.iter_skipped(guard))

    def _find_settled(self, guard: EarlierCall, sequence: CallSequence, runner: object) -> str | None:
        """Like ``_find_guarded()``, for a ``ctx.step()`` or a call in a thread pool, whose order is not checked."""
        while sequence.submitted_at is not None and sequence.outer:
            sequence = sequence.outer
            runner = sequence.owner
        for outer in earlier.iter_held_up(sequence, runner):
            for child in earlier.iter_children(self._calls, outer):
                if child.order > guard.order and earlier.is_settled(self._calls, child, self._run.job):
                    return child.name
        return None

    def find_unanswered(self, sequence: CallSequence, runner: object) -> str | None:
        """Return an earlier run's unanswered call that had a key, and that a new call in ``runner`` may replace."""
        if self._is_exempt():
            return None
        passed = self._calls.keys.find_passed(sequence)
        if passed:
            return passed
        for record in self._calls.keys.list_unanswered():
            for outer in earlier.iter_held_up(sequence, runner):
                if is_ahead(record.path, outer) or self._is_in_later_step(record.path, outer):
                    return record.call
        return None

    def find_child(self, sequence: CallSequence, runner: object) -> str | None:
        """Like ``find_unanswered()``, for a child job. A rollback of the move into that job would repeat its work."""
        if self._is_exempt():
            return None
        for outer in earlier.iter_held_up(sequence, runner):
            for child in earlier.iter_children(self._calls, outer):
                if not self._earlier.has_ended(child):
                    return child.name
        return None

    def _is_in_later_step(self, path: str, sequence: CallSequence) -> bool:
        """Return whether a path is in a ``@step`` call that a sequence has yet to make."""
        head = get_head(path, sequence)
        marker = STARTED + join_path(sequence.path, head)
        return "#" in head and marker in self._history.steps and marker not in self._history.used

    def refuse_for(self, unanswered: str, action: str, steps: tuple[str, ...]) -> NoReturn:
        fork = "If the service shows that it had no effect, you can fork the job instead."
        fork = advise_fork(self._run.job.id, list(self._history.steps.values()), fork)
        successor = self._find_successor(unanswered)
        revert = (
            f"Step {successor!r} is now recorded in its place, so keep that step instead of reverting the change."
            if successor
            else "If the code has changed, you can also revert the change."
        )
        self._refuse(
            f"{action} without reaching {unanswered!r}, which an earlier run started.",
            f"The new call may repeat that one's effect. Use next_call_was() to let this job make {unanswered!r} "
            f"first, even if only a retry makes the new call. {revert} {fork}",
            steps,
        )

    def _find_successor(self, unanswered: str) -> str | None:
        """Return another step that is recorded at the position of an unanswered call."""
        if all(record.call != unanswered for record in self._calls.keys.list_unanswered()):
            return None  # It is a child job.
        position = CallName.parse(unanswered).position
        headers = filter(None, map(read_header, list(self._history.steps.values())))
        others = (one.call for one in headers if one.position == position and one.arguments is not None)
        return next((call for call in others if call != unanswered), None)

    def _diverge(self, problem: str, cure: str, steps: tuple[str, ...]) -> None:
        """Stop the run with a divergence that the job's code can't catch, unless an operator has accepted it."""
        try:
            self._calls.diverge(problem, cure)
        except ReplayDiverged:
            self._calls.refused.update(["", *steps])
            raise Refused(problem) from None

    def _refuse(self, problem: str, advice: str, steps: tuple[str, ...]) -> NoReturn:
        self.stop(StepMismatch(f"Job {self._run.job.id} {problem} {advice}"), f"It {problem}", steps)

    def stop(self, error: Exception, difference: str, steps: tuple[str, ...]) -> NoReturn:
        """Stop the run with a mismatch that the job's code can't catch."""
        self._calls.refused.update(["", *steps])
        self._calls.request_stop(self._calls.mismatch(error, difference))
        raise Refused(difference)

    def reject(self, problem: str, advice: str) -> NoReturn:
        """Freeze the job at a call that only a change of its code can make safe. Nothing is undone."""
        error = ConfigurationError(f"Job {self._run.job.id} {problem} {advice}")
        self.stop(error, f"It {problem} {advice}", self._calls.sequence.parents)
