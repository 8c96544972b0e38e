"""The ``ctx`` argument of a chunk job, whose function handles several jobs in one call."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, TypeAlias

from django_belay.contract.job import JSON
from django_belay.engine.caller.boundary import durable
from django_belay.engine.contexts.sync_context import JobLog
from django_belay.engine.run import Run
from django_belay.engine.telemetry import format_count, job_log_fields
from django_belay.exceptions import Cancel, Fail, Snooze
from django_belay.parsing.durations import Duration, to_wait


@dataclass(frozen=True, slots=True)
class Result:
    """The successful outcome of one job in a chunk.

    Attributes:
        value: The value to store as the job's result.
    """

    value: Any


#: The outcome of one job in a chunk. An exception is handled as if the job had raised it.
ItemOutcome: TypeAlias = Result | BaseException


class ChunkContext:
    """The ``ctx`` argument of a chunk job, whose function handles several jobs in one call.

    ``succeed()``, ``fail_item()``, ``snooze_item()`` and ``cancel_item()`` set the outcome of a single job,
    regardless of what the function later returns or raises. Their ``index`` is the job's position in the list
    of items, and they raise ``IndexError`` if it is negative or out of range.

    Attributes:
        jobs: The jobs' rows at the time they were claimed, in the order of the items.
        kind: The function's registered name.
        job: The first job of the chunk.
        id: The id of the first job.
    """

    __slots__ = ("_debits", "_outcomes", "_rollbacks", "_run", "_services", "id", "job", "jobs", "kind")

    def __init__(self, run: Run, members: Sequence[Run], services: durable.Services) -> None:
        self.jobs = tuple(member.job for member in members)
        self.job = run.job
        self.id = run.job.id
        self.kind = run.job.kind
        self._run = run
        self._services = services
        self._outcomes: dict[int, ItemOutcome] = {}
        # For each success that was marked in an atomic() block, a function that tells whether it has rolled back.
        self._rollbacks: dict[int, Callable[[], bool]] = {}
        self._debits = durable.debits.Debits(run, services, members=members)

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """The logger of the job's module, adapted to add the ids of the first five jobs to each message.

        Each record also has the first job's log fields, and the number of jobs as ``belay_chunk``.
        """
        logger = logging.getLogger(self._run.definition.function.__module__)
        fields = {**job_log_fields(self.job), "belay_chunk": len(self.jobs)}
        return JobLog(logger, [job.id for job in self.jobs], fields)

    def succeed(self, index: int, result: JSON = None) -> None:
        """Mark the job at ``index`` as succeeded, with the JSON-serializable ``result``.

        Inside ``atomic()``, the mark is withdrawn if the function fails before the block commits.
        """
        with self._run.uninterrupted():
            self._set_outcome(index, Result(result))
            if watch := self._services.hooks.find_block():
                self._rollbacks[index] = watch(partial(self._forget_rollback, index))

    def fail_item(self, index: int, error: BaseException | str) -> None:
        """Fail the attempt of the job at ``index``.

        Args:
            index: The job's position in the list of items.
            error: An exception, to apply the job's retry policy, or a string, to fail it without retries.
        """
        self._set_outcome(index, error if isinstance(error, BaseException) else Fail(str(error)))

    def cancel_item(self, index: int, reason: str) -> None:
        """Mark the job at ``index`` as cancelled, recording ``reason``."""
        self._set_outcome(index, Cancel(reason))

    def snooze_item(self, index: int, delay: Duration) -> None:
        """Rerun the job at ``index`` after ``delay``, consuming no attempt."""
        self._set_outcome(index, self._snooze(delay))

    def _set_outcome(self, index: int, outcome: ItemOutcome) -> None:
        if type(index) is not int or not 0 <= index < len(self.jobs):
            raise IndexError(f"index must be an integer from 0 to {len(self.jobs) - 1}, got {index!r:.40}.")
        self._outcomes[index] = outcome
        self._forget_rollback(index)

    def _forget_rollback(self, index: int) -> None:
        self._rollbacks.pop(index, None)

    def debit(self, amount: int, *, resource: str | None = None) -> bool:
        """Count the whole chunk's actual usage against a rate limit, replacing the estimates of its jobs.

        See ``JobContext.debit()`` for the arguments, result and exceptions.
        """
        return self._debits.debit(amount, resource=resource)

    def cancel(self, reason: str) -> NoReturn:
        """Stop the function and cancel every job that has no outcome yet, recording ``reason``."""
        raise Cancel(reason)

    def fail(self, reason: str) -> NoReturn:
        """Stop the function and fail every job that has no outcome yet, without further retries."""
        raise Fail(reason)

    def snooze(self, delay: Duration) -> NoReturn:
        """Stop the function and rerun every job that has no outcome yet after ``delay``."""
        raise self._snooze(delay)

    def _snooze(self, delay: Duration) -> Snooze:
        return Snooze(self._services.clock.now() + to_wait(delay))

    def refund(self) -> None:
        """Return the unused estimates of a strict rate limit, once the function has finished. Internal."""
        self._debits.refund()

    def endings(self, returned: object) -> list[ItemOutcome]:
        """Return each job's outcome, given the function's return value. Internal."""
        outcomes = self._parse_return_value(returned)
        return [self._outcomes.get(index, outcome) for index, outcome in enumerate(outcomes)]

    def endings_after(self, error: BaseException) -> list[ItemOutcome]:
        """Return each job's outcome, given the exception that the function raised. Internal."""
        outcomes = dict(self._outcomes)
        for index, is_rolled_back in list(self._rollbacks.items()):
            # An interrupt may have skipped the end of the block, which is then rolled back later.
            if self._run.is_interrupted or is_rolled_back():
                outcomes[index] = error
        return [outcomes.get(index, error) for index in range(len(self.jobs))]

    def forget_outcomes(self) -> None:
        """Drop the references that form cycles with this context, once the outcomes have been read. Internal."""
        self._outcomes.clear()
        self._rollbacks.clear()

    def _parse_return_value(self, returned: object) -> list[ItemOutcome]:
        if returned is None:
            return [Result(None)] * len(self.jobs)
        if isinstance(returned, Mapping):
            return [_to_outcome(returned.get(job.id, _MISSING)) for job in self.jobs]
        if isinstance(returned, list | tuple) and len(returned) == len(self.jobs):
            return [_to_outcome(value) for value in returned]
        actual = (
            format_count(len(returned), "value")
            if isinstance(returned, list | tuple)
            else type(returned).__name__
        )
        raise TypeError(
            f"{self.kind} returned {actual} for a chunk of {format_count(len(self.jobs), 'job')}. "
            "Return None, a list with one value per item, or a mapping from job id to value."
        )

    def __repr__(self) -> str:
        return f"<ChunkContext of {self.kind}, {len(self.jobs)} jobs>"


_MISSING = object()


def _to_outcome(value: object) -> ItemOutcome:
    if value is _MISSING:
        # An omitted job is retried rather than assumed to have succeeded.
        return LookupError("The mapping returned by the chunk function has no entry for this job's id.")
    return value if isinstance(value, BaseException) else Result(value)
