"""Wait for the first of several things, for ``ctx.first()``."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, TypeAlias

from django_belay.contract import envelope
from django_belay.contract.outcome import iso
from django_belay.engine.caller.sequences import CallSequence
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.suspension import BranchBlocked, Wait, branch_error, in_branch
from django_belay.engine.durable.waits.branch_starts import BranchStart, branch_start, get_start
from django_belay.engine.durable.waits.waiting import end_first
from django_belay.exceptions import Cancel, Interrupt, StepMismatch
from django_belay.records.reserved import RACE
from django_belay.records.step_history import Header, join_path, read_value
from django_belay.records.wait_record import parse_utc_timestamp

#: The name and the result of the branch that finished first.
Winner: TypeAlias = tuple[str, Any]


async def race_tasks(branches: Mapping[str, Awaitable[Any]]) -> Winner:
    """Run each branch as a task. The coordinator makes the same task finish first in every run."""
    _check(branches, inspect.isawaitable, 'an awaitable, such as ctx.sleep("deadline", 60)')
    tasks = {name: asyncio.ensure_future(branch) for name, branch in branches.items()}
    try:
        done, _ = await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
    name = next(name for name, task in tasks.items() if task in done)
    return name, tasks[name].result()


class _Lost(Interrupt):
    """Unwinds a branch that has lost."""


class Race:
    """A race in synchronous code.

    Each branch runs until it reaches a wait. The wait whose event came first then ends, and its branch runs again
    from the start. The other branches run once more, to unwind from their waits. The winner is then recorded like a
    step's result, and later runs call only its branch.
    """

    def __init__(self, job_run: DurableRun, branches: Mapping[str, Callable[[], Any]]) -> None:
        _check(branches, callable, 'a function, such as lambda: ctx.sleep("deadline", 60)')
        self._job_run, self._calls, self._branches = job_run, job_run.calls, branches
        self._outer, self._name = self._calls.sequence, self._calls.numbering.local_name("ctx.first")
        self._blocked: dict[Wait[object], str] = {}
        self._ended: set[str] = set()
        self._started_at: datetime

    def run(self) -> Winner:
        with self._calls.durable():
            with self._job_run.run.engine():
                recorded = self._job_run.steps.find(self._name)
                self._started_at = self._record_start(is_decided=recorded is not None)
            if recorded is not None:
                return self._replay(read_value(recorded))
            try:
                return self._find_winner()
            except (Cancel, _Lost) as interrupt:
                error = interrupt
            # Outside the handler, so that the branches' ordinary steps do not count as cleanup.
            self._unwind((name for name in self._branches if name not in self._ended), error)
            raise error

    def _record_start(self, *, is_decided: bool) -> datetime:
        """Return when the race began. The run can end in one branch before the next has recorded its deadline."""
        steps, name = self._job_run.steps, RACE + self._name
        now = get_start(self._job_run)
        if record := steps.find(name):
            return parse_utc_timestamp(envelope.decode_or_opaque(record.value)) or now
        if not (is_decided or steps.is_read_only):
            steps.record(name, iso(now))
        return now

    def _find_winner(self) -> Winner:
        names = list(self._branches)
        while True:
            for name in names:
                winner = self._try_branch(name)
                if winner:
                    return winner
            ended = end_first(self._job_run, list(self._blocked))
            ended.check_refused()
            names = [self._blocked[ended]]
            self._blocked = {wait: name for wait, name in self._blocked.items() if name not in names}

    def _unwind(self, names: Iterable[str], error: Interrupt) -> None:
        """Raise ``error`` where each branch that has started is waiting, so that its ``finally`` blocks run."""
        for name in names:
            if name in self._blocked.values() or self._calls.history.nested_in(join_path(self._name, name)):
                with suppress(type(error)):
                    self._run_until_blocked(name, error)

    def _replay(self, name: str) -> Winner:
        if name not in self._branches:
            problem = (
                f"called ctx.first() without the branch {name!r}, which finished first in an earlier run."
            )
            error = StepMismatch(
                f"Job {self._job_run.run.job.id} {problem} "
                "If the code has changed, revert the change or guard it with patched()."
            )
            raise self._calls.replace_stop(self._calls.mismatch(error, f"It {problem}"))
        try:
            return name, self._call_branch(name)
        finally:
            self._calls.history.used.update(self._calls.history.nested_in(self._name))

    def _try_branch(self, name: str) -> Winner | None:
        """Return the result of a branch that finishes. An exception also wins the race."""
        try:
            value = self._run_until_blocked(name)
        except BranchBlocked as blocked:
            self._calls.clear_stop()
            self._ended.remove(name)
            for wait in blocked.waits:
                wait.is_contested, self._blocked[wait] = True, name
            return None
        except Exception:
            self._finish(name)
            raise
        self._finish(name)
        return name, value

    def _run_until_blocked(self, name: str, error: Interrupt | None = None) -> Any:
        self._ended.add(name)
        with in_branch.set(True), branch_error.set(error):
            return self._call_branch(name)

    def _call_branch(self, name: str) -> Any:
        outer, path = self._outer, join_path(self._name, name)
        self._calls.restart(path)
        sequence = CallSequence(
            outer=outer, path=path, parents=(*outer.parents, self._name, path), step=outer.step
        )
        with branch_start.set(BranchStart(self._started_at, self._calls.begun)):
            return sequence.call(self._branches[name])

    def _finish(self, name: str) -> None:
        self._calls.check_stop()
        self._unwind((other for other in self._branches if other != name), _Lost())
        with self._job_run.run.engine():
            self._job_run.steps.record(self._name, Header(parents=self._outer.parents).wrap(name))


def _check(branches: Mapping[str, Any], is_valid: Callable[[Any], bool], expected: str) -> None:
    if not branches:
        raise TypeError("ctx.first() requires at least one branch.")
    for name, branch in branches.items():
        if not is_valid(branch):
            raise TypeError(f"Branch {name!r} of ctx.first() must be {expected}, got {branch!r:.60}.")
