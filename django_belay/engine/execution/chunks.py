"""Call a chunk's function once for several claimed jobs (§6)."""

import time
from collections.abc import Container, Sequence
from typing import Any

from django_belay.contract.outcome import CANCEL_REQUESTED
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.contexts.chunk_context import ChunkContext, ItemOutcome, Result
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.durable.compensations import waiting_forks
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.endings.finishing import AttemptResult, Finisher
from django_belay.engine.execution.middleware import with_middleware
from django_belay.engine.execution.run_rules import order_keys
from django_belay.engine.execution.starts import (
    check_deadline,
    confirm_late_start,
    decode_input,
)
from django_belay.engine.limits.debits import refund_unstarted
from django_belay.engine.run import Interrupted, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import (
    BelayError,
    Cancel,
    Interrupt,
    LeaseLost,
    Snooze,
    StorageError,
)
from django_belay.inputs import ModelArguments
from django_belay.records.replacement import find_original_id
from django_belay.storage.base import Ack


class ChunkRunner:
    def __init__(self, services: Services, finisher: Finisher) -> None:
        self._services = services
        self._finisher = finisher

    def run(self, run: ChunkRun) -> list[Ack]:
        """Call a chunk's function once, and return the acks of the jobs that still hold their leases (§6)."""
        members = [member for member in run.members if not member.is_interrupted]
        for member in members:
            call_hook(self._services.hooks.job_started, JobContext(DurableRun(member, self._services)))
        started = time.perf_counter()
        # Whatever keeps a job out of the call, such as an invalid input, affects only that job.
        cancelled = self._find_cancelled(members)
        outcomes = {
            member: self._hold_back(member, cancelled) or self._decode_item(member) for member in members
        }
        run.left_out = {
            member: outcome for member, outcome in outcomes.items() if not isinstance(outcome, Result)
        }
        valid = [
            (member, outcome.value) for member, outcome in outcomes.items() if isinstance(outcome, Result)
        ]
        if valid:
            outcomes.update(zip((member for member, _ in valid), self._call_chunk(run, valid), strict=True))
        results = [_member_result(member, outcome) for member, outcome in outcomes.items()]
        try:
            return self._finisher.finish(run, results, started=started)
        finally:  # Every traceback leads to this frame, so these would be reference cycles.
            del outcomes, results
            if not run.is_abandoned:
                run.left_out = {}

    def _find_cancelled(self, members: Sequence[Run]) -> set[int]:
        """Return the IDs of the jobs that were cancelled while their chunk was filling up."""
        try:
            statuses = self._services.storage.get_run_statuses([member.job.id for member in members])
        except StorageError:
            return set()
        return {job_id for job_id, status in statuses.items() if status.cancel_requested}

    def _hold_back(self, member: Run, cancelled: Container[int]) -> BaseException | None:
        """Return the outcome of a job that is cancelled or overdue, or of a fork that must wait for its original."""
        outcome: BaseException | None = None
        if member.job.id in cancelled:
            outcome = Cancel(CANCEL_REQUESTED)
        elif member.deadline and (late := check_deadline(member, self._services)):
            outcome = late
        elif find_original_id(member.job.meta) is not None:
            try:
                if wait := waiting_forks.find_wait(DurableRun(member, self._services)):
                    outcome = Snooze(wait.deadline or self._services.clock.now())
            except (BelayError, Interrupt) as error:
                outcome = error
        if outcome is not None:
            refund_unstarted([member.job], self._services, charged_at=member.charged_at)
        return outcome

    def _decode_item(self, member: Run) -> ItemOutcome:
        try:
            definition = member.definition
            if not self._services.storage.capabilities.jsonb_order:
                order_keys(member)
            fields = decode_input(member, self._services)
            if isinstance(fields, ModelArguments):
                return Result(fields.item)
            return Result(fields if definition.item_type is None else definition.item_type(**fields))
        except (Exception, Snooze) as error:
            return error

    def _call_chunk(self, run: ChunkRun, valid: Sequence[tuple[Run, Any]]) -> list[ItemOutcome]:
        context = ChunkContext(run, [member for member, _ in valid], self._services)
        returned: Any = None
        try:
            returned = self._call_chunk_function(run, context, [value for _, value in valid])
            run.end()
            return _unless_cancelled(run, context.endings(returned))
        except BaseException as error:
            run.end()
            return _unless_cancelled(run, context.endings_after(error))
        finally:  # As in run(), this frame must not keep an exception.
            del returned
            context.forget_outcomes()

    def _call_chunk_function(self, run: ChunkRun, context: ChunkContext, items: list[Any]) -> Any:
        arguments = (context, items) if run.definition.takes_context else (items,)

        def call_function(_context: JobContext) -> Any:
            confirm_late_start(run, run.members, self._services)
            return run.definition.function(*arguments)

        call = with_middleware(call_function, self._services.options.middleware)
        try:
            run.begin()
            # Middleware receives the ChunkContext in place of a JobContext.
            return call(context)  # type: ignore[arg-type]
        finally:
            run.end()
            run.exit_if_forked()
            context.refund()


def _unless_cancelled(run: ChunkRun, outcomes: list[ItemOutcome]) -> list[ItemOutcome]:
    """An interrupted call cancels all of its jobs, whatever its code did next."""
    return [Cancel(CANCEL_REQUESTED) for _ in outcomes] if run.pending is Interrupted else outcomes


def _member_result(member: Run, outcome: ItemOutcome) -> AttemptResult:
    member.end()
    if member.is_interrupted:
        return AttemptResult(member, error=LeaseLost())
    if isinstance(outcome, BaseException):
        return AttemptResult(member, error=outcome)
    return AttemptResult(member, outcome.value)
