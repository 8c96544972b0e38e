"""The store as its server uses it: nothing waits, and a request that comes again is not applied again."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypeVar

from django_belay.exceptions import StorageError
from django_belay.storage.base import Ack, AckResult, Controlled, NewStep, Stale, StepWritten

from . import acks, responses, steps
from .responses import Call
from .store import JournalStore
from .timestamps import floor_ms
from .transaction import Unit

#: Ids that one request may reserve.
MOST_IDS: Final = 100_000

T = TypeVar("T")


class ServedStore(JournalStore):
    """The same store as another, for one loop that must not block.

    Its operations return before their records are durable; the loop holds their answers until
    :meth:`durable_sequence` as it was then is durable.
    """

    def __init__(self, store: JournalStore) -> None:
        self.journal = store.journal
        self.hub = store.hub
        self.memory = store.memory
        self._nodes = store._nodes
        self.index_lag = lambda: store.index_lag()  # set when there is an index, perhaps later
        self._call: Call | None = None

    @property
    def _is_resent(self) -> bool:  # type: ignore[override]
        return self._call is not None and self._call.is_resent

    @contextmanager
    def calling(self, call: Call) -> Iterator[None]:
        """Whose request is applied meanwhile: its answers are kept, and found again."""
        self._call = call
        try:
            yield
        finally:
            self._call = None

    def forget_answers(self, *, now: datetime) -> None:
        """Drop those of clients that were idle for an hour."""

        def forget(unit: Unit) -> None:
            for key in responses.idle_keys(self.memory.table(responses.TABLE), now_ms=floor_ms(now)):
                unit.drop(responses.TABLE, key)

        self._apply("forget_answers", now, forget)

    def _wait(self) -> None:
        """The loop does."""

    def _apply(self, name: str, now: datetime, operation: Callable[[Unit], T], *, part: int = 1) -> T:
        call = self._call
        if call is None:
            return super()._apply(name, now, operation)
        key = call.key(part)
        if call.is_resent:
            with self.journal.lock:
                known = responses.find(self.memory.table(responses.TABLE), key, call.request)
            if known is not None:
                told: T = known.answer
                return told

        def keeping(unit: Unit) -> T:
            answer = operation(unit)
            unit.client, unit.request = call.client, call.request
            unit.answer = (key, responses.row_of(call.request, answer, at=unit.at))
            return answer

        return super()._apply(name, now, keeping)

    def _end(self, unit: Unit, ack: Ack) -> AckResult:
        """An end that the owner before has written is told by its token."""
        answer = super()._end(unit, ack)
        if isinstance(answer, Stale) and self._is_resent:
            return acks.find_written(unit, ack) or answer
        return answer

    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        """Everybody waits while they are drawn: who needs more asks again."""
        if count > MOST_IDS:
            raise StorageError(
                f"{count:,} ids are too many at once, {MOST_IDS:,} are given; nothing was done"
            )
        return super().reserve_ids(count, now=now)

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        return self._known(super().request_cancel(job_id, reason=reason, tree=tree, now=now))

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self._known(super().cancel_many(job_ids, reason=reason, now=now))

    def _known(self, answers: list[Controlled]) -> list[Controlled]:
        """A core job's cancellation has no answer in the journal: asked for again, it is there."""
        if not self._is_resent:
            return answers
        return [
            replace(one, reason=None) if one.state == "cancelled" and self.memory.is_core(one.job_id) else one
            for one in answers
        ]

    def put_step(self, job_id: int, step: NewStep, *, now: datetime) -> StepWritten:
        def put(unit: Unit) -> StepWritten:
            return replace(steps.put_step(unit, job_id, step), value=None)  # no answer holds a value

        written = self._write("put_step", now, put)
        if written.inserted:
            return replace(written, value=step.value)
        there: Any = self.find_step(job_id, step.name)
        return replace(written, value=there.value)
