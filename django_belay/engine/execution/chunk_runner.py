"""Call a chunk job's function once and produce an outcome for each job in the chunk (§6)."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from django_belay.contract.inputs import ModelArguments
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.context.chunk_context import ChunkContext, ItemOutcome, Result
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.execution.finishing import AttemptResult
from django_belay.engine.execution.middleware import with_middleware
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import LeaseLost, Snooze
from django_belay.storage.base import Ack

if TYPE_CHECKING:
    from django_belay.engine.execution.runner import Runner


class ChunkRunner:
    """Executes chunks on behalf of a ``Runner``."""

    def __init__(self, runner: Runner, services: Services) -> None:
        self._runner = runner
        self._services = services

    def execute(self, run: ChunkRun) -> list[Ack]:
        """Run the chunk and return the acks of the jobs that still hold their leases."""
        members = [member for member in run.members if not member.is_interrupted]
        for member in members:
            call_hook(self._services.hooks.job_started, JobContext(member, self._services))
        started = time.perf_counter()
        # An invalid input fails only its own job.
        outcomes = {member: self._decode(member) for member in members}
        valid = [
            (member, outcome.value) for member, outcome in outcomes.items() if isinstance(outcome, Result)
        ]
        if valid:
            outcomes.update(zip((member for member, _ in valid), self._call(run, valid), strict=True))
        results = [_result(member, outcome) for member, outcome in outcomes.items()]
        return self._runner.finisher.finish(run, results, started=started)

    def _decode(self, member: Run) -> ItemOutcome:
        try:
            definition = member.definition
            fields = self._runner.decode_input(member)
            if isinstance(fields, ModelArguments):
                return Result(fields.item)
            return Result(fields if definition.item_type is None else definition.item_type(**fields))
        except (Exception, Snooze) as error:
            return error

    def _call(self, run: ChunkRun, valid: Sequence[tuple[Run, Any]]) -> list[ItemOutcome]:
        context = ChunkContext(run, [member.job for member, _ in valid], self._services)
        try:
            returned = self._call_function(run, context, [value for _, value in valid])
            run.end()
            return context.endings(returned)
        except BaseException as error:
            run.end()
            return context.endings_after(error)

    def _call_function(self, run: ChunkRun, context: ChunkContext, items: list[Any]) -> Any:
        arguments = (context, items) if run.definition.takes_context else (items,)
        call = with_middleware(
            lambda _context: run.definition.function(*arguments), self._services.options.middleware
        )
        try:
            run.begin()
            # Middleware receives the ChunkContext in place of a JobContext.
            return call(context)  # type: ignore[arg-type]
        finally:
            run.end()
            run.exit_if_forked()


def _result(member: Run, outcome: ItemOutcome) -> AttemptResult:
    member.end()
    if member.is_interrupted:
        return AttemptResult(member, error=LeaseLost())
    if isinstance(outcome, BaseException):
        return AttemptResult(member, error=outcome)
    return AttemptResult(member, outcome.value)
